"""The pay and the risks that `sentinel join` shows, and the user's saved consent.

Consent is saved as one JSON file per identity, so that the same command can restart without asking again.
"""

from dataclasses import dataclass
from typing import Final

from pydantic import TypeAdapter, ValidationError

from sentinel_market.cli.membership.roles import RoleOptions
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.costs.rates import (
    ACCEPTED_PERCENT,
    REFERENCE_FLOPS,
    VERIFIER_ACCEPTED_PERCENT,
    usual_hourly_price,
)
from sentinel_market.protocol.listing import ListedRole
from sentinel_market.protocol.settlement import MAX_PERIOD_SECONDS
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.settings import Settings

_PRETRAINING_TRAFFIC: Final = {"worker": "10 to 40 GB of traffic", "verifier": "100 to 1,000 GB of traffic"}
"""Both directions together, rounded from the quotes of 1.1B and 4B parameters on 64 cards."""


@dataclass(frozen=True, kw_only=True)
class Consent:
    """The user's consent to run an identity in a role on a network.

    Attributes:
        name: The name of the identity.
        network: The string that identifies the chain and its contracts (`ChainClient.label`).
        options: The role (worker or verifier), with its price and its limits.
        added_stake: The stake that may still be added without another prompt, in base units.
    """

    name: str
    network: str
    options: RoleOptions
    added_stake: int = 0

    def covers(self, other: Consent) -> bool:
        """Return whether this consent includes `other`, so that the user need not be asked again."""
        has_same_terms = (self.name, self.network, self.options) == (other.name, other.network, other.options)
        return has_same_terms and other.added_stake <= self.added_stake

    def save(self, settings: Settings) -> None:
        """Write the consent to SENTINEL_HOME, replacing the identity's earlier consent."""
        write_atomically(settings.roles_dir / f"{self.name}.json", _CONSENT_ADAPTER.dump_json(self, indent=2) + b"\n")


_CONSENT_ADAPTER: Final = TypeAdapter(Consent)


def read_consents(settings: Settings) -> list[Consent]:
    """Return the consents that a home has saved. A damaged file counts as not given."""
    consents = []
    for path in sorted(settings.roles_dir.glob("*.json")):
        try:
            consents.append(_CONSENT_ADAPTER.validate_json(path.read_bytes()))
        except ValidationError, ConfigError:
            continue
    return consents


def describe_terms(
    chain: ChainClient, options: RoleOptions, *, stake: int, added_stake: int, hourly_price: int | None
) -> dict[str, str]:
    """Return the pay and the risks, as a mapping from a heading such as "Pay" to its text.

    All amounts are in base units.

    Args:
        stake: The account's stake, including `added_stake`.
        added_stake: The stake that is added if the user agrees.
        hourly_price: The minimum pay per hour, or None if the machine is not measured yet.
    """
    terms = {"Pay": _describe_pay(options, hourly_price)}
    if options.role == "worker":
        money = "The operator says that these are test tokens." if chain.network.faucet else "Treat it as real money."
        moved = f" {show_amount(added_stake)} of that moves from your wallet now." if added_stake else ""
        terms |= {"Stake": f"{show_amount(stake)}.{moved} {money}", **_worker_risks(chain, options, stake)}
    else:
        terms |= _verifier_risks(chain)
    if options.private_submitters:
        accounts = ", ".join(options.private_submitters)
        terms["Private"] = f"Jobs of {accounts} may use this machine's private models, which reveals their weights."
    terms |= options.describe()
    return terms | {"Disk": f"Up to {options.max_disk_gb} GB of base models, and the files of the last week's jobs."}


def describe_traffic(role: ListedRole) -> str:
    """Return the traffic of a day in a large run, and a worker's way to limit it."""
    text = (
        f"By our calculation, a {role} in a large pretraining run has {_PRETRAINING_TRAFFIC[role]} a day. "
        "Other jobs can keep the link busy."
    )
    return f"{text} `--max-mbps 10` limits each direction to 108 GB a day." if role == "worker" else text


def _describe_pay(options: RoleOptions, hourly_price: int | None) -> str:
    if hourly_price is None:
        cpu, gpu = (show_amount(usual_hourly_price(flops=flops)) for flops in (0, REFERENCE_FLOPS))
        asked = f"the usual price for its speed (about {cpu} an hour for a CPU, and {gpu} for an RTX 4090)"
    else:
        asked = f"{show_amount(hourly_price)} an hour"
    if options.role == "verifier":
        accepted = f"{VERIFIER_ACCEPTED_PERCENT} % of that or more"
    elif options.min_pay is None:
        accepted = f"{ACCEPTED_PERCENT} % of that or more, unless you set --min-pay"
    else:
        accepted = "that or more"
    return (
        f"It asks {asked}, and takes jobs that pay {accepted}. "
        "Jobs pay by the step, so waits and unpaid steps can make it much less."
    )


def _worker_risks(chain: ChainClient, options: RoleOptions, stake: int) -> dict[str, str]:
    deployment = chain.deployment
    max_reserved = stake if options.max_stake is None else min(stake, options.max_stake)
    return {
        "Held pay": (
            "A job that replays every update holds your pay for up to an hour after its record. Any other job holds it "
            "until one random update has passed its audit. That is usually due after a fifth of "
            f"the job or {_describe_period(MAX_PERIOD_SECONDS)}, whichever is sooner, and a queue of audits can add "
            "days. `sentinel status` says when it is due."
        ),
        "Reserved": (
            f"A job reserves up to {show_amount(max_reserved)} until you have left and its pay is settled. "
            f"Taking stake out takes {_describe_period(deployment.slashable_period)} more."
        ),
        "Deposit": (
            f"A part of that, {show_amount(deployment.min_deposit)}, is burnt if a step fails its check, or if you go "
            "silent before your first recorded step in a slot. Ctrl-C and `sentinel pause` upload your steps, "
            "and keep it."
        ),
        "At risk": (
            "A failed audit freezes the pay that it stands for. You lose your held pay and half of the job's stake, "
            f"and are banned, if {deployment.countersignatures + 1} verifiers sign that a step of yours is false. "
            f"There is no appeal, and {chain.registry.owner()} chooses the verifiers. "
            "Work that the job's verifier does not record is not paid: up to about nine rounds, or 45 minutes if "
            "that is longer."
        ),
        "Hardware": (
            "Audits compare every bit, so a card or a CPU that flips bits is slashed like a cheat. "
            f"`sentinel doctor --device {options.device} --burn-in 10` tests for that."
        ),
    }


def _verifier_risks(chain: ChainClient) -> dict[str, str]:
    return {
        "Admission": f"You need no stake. The network's owner, {chain.registry.owner()}, admits and removes verifiers.",
        "At risk": "You pay the gas of records and settlements, and earn nothing without them. A removal is final.",
    }


def _describe_period(seconds: int) -> str:
    for unit, unit_seconds in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * unit_seconds:
            return f"{seconds / unit_seconds:.3g} {unit}"
    return f"{seconds} seconds"
