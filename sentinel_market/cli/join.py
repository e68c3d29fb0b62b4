"""`sentinel join`: set up this machine as a worker or a verifier, and run it.

It creates an identity, tests the machine, adds stake, and asks the user to accept the pay and the risks. The
logic of each step is in `sentinel_market/cli/membership/`.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from sentinel_market.cli.common import CommandContext, command, device_option, yes_option
from sentinel_market.cli.output import format_fields
from sentinel_market.cli.prompts import confirm, ensure_identity, use_join_line
from sentinel_market.cli.roles import (
    check_devices,
    load_libraries,
    parse_role_options,
    running_participant,
    shared_options,
    start_patiently,
    worker_options,
)
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:  # These are slow to import.
    from sentinel_market.cli.membership.consent import Consent
    from sentinel_market.cli.membership.roles import RoleOptions
    from sentinel_market.network.keys.hot_key import HotKey
    from sentinel_market.protocol.listing import ListedRole, Machine


@command(
    "join",
    example="""
sentinel join https://market.example:8700#DIGEST
sentinel join https://market.example:8700#DIGEST --as verifier --min-pay 0.5
sentinel join https://market.example:8700#DIGEST --service
""",
    json_flag=False,
    checks_pins=True,
)
@click.argument("line")
@click.option(
    "--as",
    "role",
    type=click.Choice(["worker", "verifier"]),
    default="worker",
    show_default=True,
    help="Role: workers train, and verifiers audit them.",
)
@yes_option
@click.option("--key", metavar="NAME", help="Identity to use, which is created if needed. Default: the role's name.")
@device_option
@click.option(
    "--stake",
    metavar="AMOUNT",
    help="Total stake to hold. Default: 50, or the network's minimum if that is more.",
)
@click.option("--service", is_flag=True, help="Write a systemd user unit instead of running now.")
@shared_options
@worker_options
def join(context: CommandContext, line: str, *, role: ListedRole, key: str | None, **flags: Any) -> None:
    """Join a network as a worker or a verifier. LINE is the join line from its operator.

    This creates a key, shows the compute classes in which the machine can work, gets funds from the faucet, and
    adds stake. It shows the expected pay and the risks, and starts serving jobs once you confirm. Rerun it to
    resume after Ctrl-C or a crash.

    A verifier needs no stake, but waits until the network's owner admits it.

    With SENTINEL_HOT_KEY, which `sentinel fleet` makes, it starts a worker without a question and stores no key.
    """
    if context.settings.hot_key is not None:
        _join_fleet(context, line, role=role, key=key, **flags)
        return
    name = key or role
    start_patiently(context, name, lambda: _join(context, line, role=role, name=name, **flags))


def _join_fleet(
    context: CommandContext,
    line: str,
    *,
    role: ListedRole,
    key: str | None,
    stake: str | None,
    service: bool,
    **flags: Any,
) -> None:
    """Run a worker with the hot key of the environment. Its owner has staked and agreed in `sentinel fleet`."""
    if role != "worker" or key is not None or stake is not None or service:
        raise ConfigError(
            "--as verifier, --key, --stake and --service do not work with SENTINEL_HOT_KEY; unset it, or leave them out"
        )
    del flags["yes"]  # Nothing is asked.

    from sentinel_market.network.keys.hot_key import HotKey

    hot_key = HotKey.parse(context.settings.hot_key or "")
    start_patiently(context, hot_key.name, lambda: _serve_fleet(context, line, hot_key, flags))


def _serve_fleet(context: CommandContext, line: str, hot_key: HotKey, flags: dict[str, Any]) -> None:
    from sentinel_market.cli.membership.control import save_options
    from sentinel_market.cli.membership.roles import serve_role
    from sentinel_market.node.participant import open_fleet_participant

    use_join_line(context, line, retry=False)
    options = parse_role_options(context, "worker", **flags)
    check_devices(context, options.devices)
    with open_fleet_participant(context.settings, hot_key, devices=options.devices) as participant:
        participant.coordinator.introduce_account()  # This raises the address's limits before the first listing.
        _show_classes(context, options)
        save_options(context.settings, hot_key.name, options)  # From now on, `start_patiently` waits out an outage.
        serve_role(participant, options)


def _join(
    context: CommandContext,
    line: str,
    *,
    role: ListedRole,
    name: str,
    yes: bool,
    stake: str | None,
    service: bool,
    **flags: Any,
) -> None:
    """Take the steps of `join`. Each is safe to repeat."""
    from sentinel_market.cli.membership.consent import Consent
    from sentinel_market.cli.membership.control import save_options
    from sentinel_market.cli.membership.roles import describe_admission, measure_job_policy, serve_role
    from sentinel_market.cli.membership.systemd import describe_unit, install_unit, read_service_password

    if role == "verifier" and stake is not None:
        raise ConfigError(f"--stake {stake} is only for workers, because a verifier needs no stake; leave it out")
    if service and (flags["exit_after"] or flags["exit_when_idle"]):
        raise ConfigError("--service would restart a worker that exits; leave out --exit-after and --exit-when-idle")
    context.shows_gas = False
    use_join_line(context, line, retry=False)  # `start_patiently` repeats all steps.
    load_libraries(context)
    options = parse_role_options(context, role, **flags)
    identity = ensure_identity(context, name)
    if service:
        read_service_password(context.settings)  # If there is no password file, fail before any money moves.
    admission_instructions = describe_admission(context.reader, identity.account) if role == "verifier" else None
    consent = Consent(name=identity.name, network=context.reader.label, options=options)
    wanted_stake = None if stake is None else context.parse_amount(stake)
    if not _add_stake(context, consent, wanted_stake=wanted_stake, yes=yes):
        return

    policy = None
    if admission_instructions is None:  # A verifier that is not admitted yet is measured later, once it is admitted.
        # A running participant catches Ctrl-C, so it must be closed before the confirmation prompt.
        with running_participant(context, identity.name, options.devices) as participant:
            policy = measure_job_policy(participant, options)
        if participant.stopping.is_set():
            return
    hourly_price = options.min_pay if policy is None else policy.hourly_price
    machine = None if policy is None else policy.machine
    if not _ask_consent(context, consent, hourly_price=hourly_price, machine=machine, yes=yes):
        return

    context.print_note(f"Your page: {context.network.coordinator}/#/account/{identity.account}")
    if service:
        unit = install_unit(context.settings, consent, os.environ, stop_seconds=context.reader.deployment.stop_seconds)
        click.echo(f"{describe_unit(unit)}\nPause it, and let it work again:\n  sentinel pause\n  sentinel unpause")
        if admission_instructions is not None:
            click.echo(admission_instructions)
        return
    context.print_note("Ctrl-C stops it. To run it in the background, add --service to the same command.")
    with running_participant(context, identity.name, options.devices) as participant:
        save_options(context.settings, identity.name, options)
        serve_role(participant, options, policy)


def _add_stake(context: CommandContext, consent: Consent, *, wanted_stake: int | None, yes: bool) -> bool:
    """Add the stake and register the hot key, unless both are done. Return False if the user declines.

    Only a worker with stake can measure its upload speed to the coordinator. So the user is asked here, before the
    measurement, unless the stake is a gift of the faucet.
    """
    from sentinel_market.network.chain.staking import add_stake
    from sentinel_market.network.connect import connect_coordinator
    from sentinel_market.network.funds import missing_stake, prepare_stake

    identity = context.keystore.get(consent.name)
    with context.keystore.lock(identity.name):
        pass  # If the key is in use, this fails before any money moves.
    account = context.reader.vault.get_account(identity.account)
    needs_stake = consent.options.role == "worker" and missing_stake(context.reader, account, wanted_stake) > 0
    needs_transaction = needs_stake or account.hot_key != identity.hot
    if needs_transaction and not account.banned:
        context.require_fit_to_work(identity.name)
        with connect_coordinator(context.reader) as coordinator:
            coordinator.require_large_uploads()
        _show_classes(context, consent.options)
    stake_plan = prepare_stake(context.reader, identity, role=consent.options.role, wanted_stake=wanted_stake)
    if not stake_plan.needs_transaction:
        return True
    added_stake = stake_plan.added_stake
    if stake_plan.risks_own_money:
        with_stake = replace(consent, added_stake=added_stake)
        if not _ask_consent(context, with_stake, hourly_price=consent.options.min_pay, yes=yes):
            return False

    if added_stake:
        context.print_note(f"Adding {show_amount(added_stake)} of stake ...")
    else:
        context.print_note("Registering the hot key ...")
    add_stake(context.cold_client(identity.name), added_stake, hot_key=identity.hot)
    context.plan.acknowledge()  # Mark the stake as added now, because this command may run until it is killed.
    if stake_plan.risks_own_money:
        consent.save(context.settings)  # Its `added_stake` is 0, so adding more prompts again.
    return True


def _show_classes(context: CommandContext, options: RoleOptions) -> None:
    """Print this machine's compute classes. Raises ConfigError if it is a worker that no verifier could audit."""
    from sentinel_market.cli.membership.classes import describe_classes, measure_classes, require_served_class
    from sentinel_market.network.connect import connect_coordinator

    context.print_note("Testing this machine's compute classes ...")
    offered = measure_classes(options.devices, options.role)
    with connect_coordinator(context.reader) as coordinator:
        verifiers = [listing for listing in coordinator.get_listings() if listing.role == "verifier"]
    click.echo(f"\n{format_fields(describe_classes(offered, verifiers, context.network, role=options.role))}\n")
    if options.role == "worker":
        require_served_class(offered, verifiers, device=options.device)


def _ask_consent(
    context: CommandContext, consent: Consent, *, hourly_price: int | None, yes: bool, machine: Machine | None = None
) -> bool:
    """Show the terms, and return whether the user accepts them now or has done so before."""
    from sentinel_market.cli.membership.consent import describe_terms, describe_traffic, read_consents
    from sentinel_market.node.process.measurement import describe_machine

    account = context.reader.vault.get_account(context.resolve_account(consent.name))
    stake = account.stake + consent.added_stake
    terms = {} if machine is None else {"Machine": describe_machine(machine)}
    terms |= describe_terms(
        context.reader, consent.options, stake=stake, added_stake=consent.added_stake, hourly_price=hourly_price
    )
    terms["Traffic"] = describe_traffic(consent.options.role)
    has_accepted = any(earlier.covers(consent) for earlier in read_consents(context.settings))
    if has_accepted:
        terms = {label: text for label, text in terms.items() if label in ("Machine", "Pay", "Traffic")}
    click.echo(f"\n{format_fields(terms)}\n")
    if has_accepted or yes or confirm(f"Start as a {consent.options.role}?", otherwise="nothing was started"):
        consent.save(context.settings)
        return True
    click.echo("Nothing was started.")
    return False
