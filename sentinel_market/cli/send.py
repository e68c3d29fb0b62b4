"""`sentinel send`: transfer the network's ERC-20 from an account on this machine to another address.

Stake and earnings are held in the vault, so `send all` first withdraws what it can, and starts to unbond the stake.
"""

import click

from sentinel_market.cli.common import CommandContext, command, yes_option
from sentinel_market.cli.output import format_paragraph
from sentinel_market.cli.prompts import confirm
from sentinel_market.utils.amounts import brief_amount, exact_amount, show_amount


@command("send", example="sentinel send 12.5 $ADDRESS\nsentinel send all $ADDRESS --key worker")
@click.argument("amount", metavar="AMOUNT|all")
@click.argument("recipient", metavar="ADDRESS|NAME")
@click.option("--key", metavar="NAME", help="Key to send from, if you have several.")
@yes_option
def send(context: CommandContext, *, amount: str, recipient: str, key: str | None, yes: bool) -> None:
    """Send funds from the wallet. `all` includes the balance, and starts unbonding the free stake.

    Run it again after the slashable period to send that stake too. It is safe to repeat an interrupted transfer.
    """
    from sentinel_market.network.chain.reverts import format_chain_time
    from sentinel_market.network.funds import move_all_to_wallet, require_recipient
    from sentinel_market.network.identity import choose_only_identity

    sends_all = amount == "all"
    base_units = None if sends_all else context.parse_amount(amount)
    name = key or choose_only_identity(context.keystore)
    sender = context.keystore.get(name).account
    recipient = context.resolve_account(recipient)
    require_recipient(context.reader, sender, recipient, keystore=context.keystore)
    if base_units is None:
        context.print_note(format_paragraph(_describe_all(context, sender)))
    shown = "all" if base_units is None else exact_amount(base_units)
    if not yes and not confirm(f"Send {shown} from {name} to {recipient}?", otherwise="nothing was sent"):
        context.print_result({"sent": "0"}, "Nothing was sent.")
        return

    chain = context.cold_client(name)
    if base_units is None:
        move_all_to_wallet(chain)
        context.plan.acknowledge()
        base_units = chain.token.balance_of(sender)
    if base_units:
        # With `once`, a command that is repeated after a crash skips a transfer of the same amount. `send all` empties
        # the wallet, so it cannot pay twice, and `once` could make it skip new money of the same amount.
        chain.token.transfer(recipient, base_units, once=not sends_all)
    text = f"Sent {brief_amount(base_units)} to {recipient}." if base_units else "There was nothing to send."
    account = chain.vault.get_account(sender)
    if account.unbonding and sends_all:
        ends_at = format_chain_time(account.unbonding_ends_at)
        text += f"\n{show_amount(account.unbonding)} of stake is unbonding. Run this again after {ends_at}."
    if account.stake and sends_all:
        text += (
            f"\n{show_amount(account.stake)} of stake is reserved by jobs, which may also hold pay. "
            "`sentinel status` shows until when. Run this again then."
        )
    amounts = {"sent": base_units, "stake": account.stake, "unbonding": account.unbonding}
    amounts_json = {key: str(value) for key, value in amounts.items()}
    context.print_result({"recipient": recipient} | amounts_json, text)


def _describe_all(context: CommandContext, sender: str) -> str:
    account = context.reader.vault.get_account(sender)
    wallet = context.reader.token.balance_of(sender)
    due = account.withdrawable(context.reader.head_time())
    text = (
        f"That is {show_amount(wallet)} in the wallet and {show_amount(due)} that is due to you, besides the refunds "
        "of ended jobs."
    )
    if account.free_stake:
        text += f" {show_amount(account.free_stake)} of stake starts to unbond. Without stake, a worker gets no job."
    if account.recipient is not None:
        text += f" Balance and stake go to the account's recipient {account.recipient} instead."
    return text
