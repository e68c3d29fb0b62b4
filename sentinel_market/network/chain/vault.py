"""The client of the StakeVault contract, which holds all stakes, balances and job budgets.

An account's money moves like this:

    wallet --add--> stake --unbond--> unbonding --withdraw, after a slashable period--> wallet
    pay and refunds --> balance --withdraw--> wallet

Amounts are integers in the smallest unit of the currency. Each `intent` describes its transaction in error messages.
"""

from dataclasses import dataclass

from sentinel_market.network.chain.abis import ZERO_ADDRESS, bind_in_range
from sentinel_market.network.chain.contract import ContractClient
from sentinel_market.network.chain.token import Token
from sentinel_market.network.chain.transactor import TransactionReceipt
from sentinel_market.utils.amounts import exact_amount


@dataclass(frozen=True, kw_only=True)
class Account:
    """The money and the keys that the vault keeps for an account.

    Attributes:
        balance: Pay and refunds. It can be withdrawn at any time.
        stake: All bonded stake.
        reserved_stake: The part that jobs reserve now, for slots or held pay. After a loss it can exceed `stake`.
        unbonding: Unbonding stake, which is still slashable. It can be withdrawn from `unbonding_ends_at` on.
        hot_key: The address of a key on a running machine. It acts for the account, but cannot redirect its money.
        hot_key_limit: The hot key cannot raise the reserved stake above this.
        recipient: The address that receives withdrawals. None means the account itself.
    """

    balance: int
    banned: bool
    stake: int
    reserved_stake: int
    unbonding: int
    unbonding_ends_at: int
    hot_key: str | None
    hot_key_limit: int
    recipient: str | None

    @property
    def free_stake(self) -> int:
        """The stake that can be reserved or unbonded."""
        return max(0, self.stake - self.reserved_stake)

    @property
    def reservable_stake(self) -> int:
        """The free stake, capped by the remaining limit of the hot key."""
        if self.banned:
            return 0
        return max(0, min(self.free_stake, self.hot_key_limit - self.reserved_stake))

    def withdrawable(self, time: int) -> int:
        """Return the amount that can be withdrawn at this block time."""
        return self.balance + (self.unbonding if time >= self.unbonding_ends_at else 0)


class StakeVault(ContractClient):
    """The client of contracts/core/StakeVault.sol."""

    NAME = "StakeVault"

    def get_account(self, account: str, *, block: int | None = None) -> Account:
        """Return the state of an account. For an address that the vault does not know, all amounts are zero."""
        result = self._reader.call(self.functions.getAccount(account), block=block)
        fields = result["stored"]
        return Account(
            balance=fields["balance"],
            banned=fields["bannedAt"] != 0,
            stake=fields["stake"],
            reserved_stake=result["reservedStake"],
            unbonding=fields["unbonding"],
            unbonding_ends_at=fields["unbondingEndsAt"],
            hot_key=None if fields["hotKey"] == ZERO_ADDRESS else fields["hotKey"],
            hot_key_limit=fields["hotKeyLimit"],
            recipient=None if fields["recipient"] == ZERO_ADDRESS else fields["recipient"],
        )

    def add_stake(self, amount: int) -> TransactionReceipt:
        """Move money from the sender's wallet to its stake, with an ERC-20 approval first if one is needed."""
        self.approve_stake(amount)
        return self.send_stake(amount)

    def approve_stake(self, amount: int) -> bool:
        """Allow the vault to take `amount` from the sender's wallet. Call `send_stake` afterwards.

        Returns:
            Whether an earlier, interrupted command has already sent the stake itself.
        """
        token = Token(self._reader, self._transactor)
        call = bind_in_range(self.functions.deposit, amount)
        return token.approve_payment(amount, call=call, intent=f"add {exact_amount(amount)} of stake")

    def send_stake(self, amount: int) -> TransactionReceipt:
        """Send the stake that `approve_stake` has allowed."""
        call = bind_in_range(self.functions.deposit, amount)
        return self._transactor.send(call, intent=f"add {exact_amount(amount)} of stake", once=True)

    def unbond(self, account: str, amount: int) -> TransactionReceipt:
        """Start to unbond free stake. This restarts the slashable period for all unbonding stake."""
        call = bind_in_range(self.functions.unbond, account, amount)
        return self._transactor.send(call, intent=f"unbond {exact_amount(amount)}", once=True)

    def withdraw(self, account: str) -> TransactionReceipt:
        """Send the balance and the stake that has finished unbonding to the account, or to its recipient."""
        return self._transactor.send(self.functions.withdraw(account), intent="withdraw the balance")

    def set_hot_key(self, key: str | None, limit: int) -> TransactionReceipt:
        """Register a hot key for the sender, in place of any earlier one. None revokes the key."""
        call = bind_in_range(self.functions.setHotKey, key or ZERO_ADDRESS, limit)
        intent = "revoke the hot key"
        if key:
            intent = f"register the hot key {key} with a limit of {exact_amount(limit)}"
        return self._transactor.send(call, intent=intent)

    def set_recipient(self, address: str | None) -> TransactionReceipt:
        """Set the recipient of the sender's withdrawals. None means the sender itself."""
        intent = f"direct withdrawals to {address or 'the account'}"
        return self._transactor.send(self.functions.setRecipient(address or ZERO_ADDRESS), intent=intent)
