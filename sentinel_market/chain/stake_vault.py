"""StakeVault: stake, unbonding, credits, hot keys, locks, bans."""

from __future__ import annotations

from dataclasses import dataclass

from sentinel_market.chain.abis import filled
from sentinel_market.chain.contract import Contract
from sentinel_market.chain.eip712 import digest
from sentinel_market.chain.rpc import Block
from sentinel_market.chain.signing import HotKey
from sentinel_market.chain.transaction import Receipt
from sentinel_market.domain.amounts import format_amount
from sentinel_market.domain.messages import SignerGrant

GRANT_SECONDS = 3600


@dataclass(frozen=True, kw_only=True, slots=True)
class Stake:
    """An account's money in the vault, in base units. bonded = locked + free."""

    bonded: int
    locked: int
    free: int
    unbonding: int
    credits: int
    banned: bool

    @property
    def total(self) -> int:
        """Stake as the ledger counts it: bonded + unbonding."""
        return self.bonded + self.unbonding


@dataclass(frozen=True, kw_only=True, slots=True)
class Unbond:
    """One unbonding request that is still open."""

    id: int
    amount: int
    matures_at: int


@dataclass(frozen=True, kw_only=True, slots=True)
class StakeLock:
    """Stake set aside for one duty."""

    account: str
    holds: int
    live: bool
    amount: int
    pledged: int
    """The part of the amount that stands as bonds in cases."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Limits:
    """How much stake an account with a hot key can have locked, in base units. What it loses lowers ``total``."""

    per_job: int
    total: int


class StakeVault(Contract):
    """Reads and writes of the vault."""

    NAME = "StakeVault"

    @property
    def address(self) -> str:
        """Where the vault is."""
        return self._client.network.contracts[self.NAME]

    # --- reading

    def stake_of(self, account: str, block: Block = "latest") -> Stake:
        """Everything about an account's money."""
        return filled(Stake, self._call("stakeOf", account, block=block))

    def limits_of(self, account: str) -> Limits:
        """The limits of an account; both are 0 until it sets them."""
        return filled(Limits, self._call("limitsOf", account))

    def is_banned(self, account: str) -> bool:
        """Whether the account is banned."""
        return bool(self._call("isBanned", account))

    def hot_key_of(self, account: str) -> str | None:
        """The account's current hot key."""
        return _address_or_none(self._call("hotKeyOf", account))

    def had_hot_key(self, account: str) -> bool:
        """Whether the account ever registered one; it may be revoked since."""
        return bool(self._call("signerNonce", account))

    def account_of(self, signer: str) -> str | None:
        """The account whose hot key this is."""
        return _address_or_none(self._call("accountOf", signer))

    def unbonds(self, account: str) -> tuple[Unbond, ...]:
        """Open unbonding requests, oldest first."""
        count = int(self._call("unbondCount", account))
        found = []
        for index in range(count):
            amount, matures_at = self._call("getUnbond", account, index)
            if amount:
                found.append(Unbond(id=index, amount=amount, matures_at=matures_at))
        return tuple(found)

    def lock(self, lock_id: int) -> StakeLock:
        """One lock."""
        raw = self._call("getLock", lock_id)
        return filled(StakeLock, raw, live=raw.state == 1)

    # --- writing (cold key)

    def deposit(self, amount: int) -> Receipt:
        """Add to the sender's free stake; approves the vault first where needed."""
        intent = f"deposit {format_amount(amount)} tokens of stake"
        if amount > 0 and self._client.sent_before(self.NAME, intent) is None:
            self._client.token.ensure_allowance(self.address, amount)
        return self._send("deposit", amount, intent=intent, once=True)

    def register_signer(self, hot: HotKey) -> Receipt:
        """Register ``hot`` as the sender's hot key, with its proof of possession."""
        account = self._client.address
        nonce = int(self._call("signerNonce", account))
        grant = SignerGrant(
            account=account, signer=hot.address, nonce=nonce, deadline=self._client.now() + GRANT_SECONDS
        )
        signature = hot.sign(digest(self._client.network.domain(self.NAME), grant))
        return self._send(
            "registerSigner",
            hot.address,
            grant.deadline,
            signature,
            intent=f"register the hot key {hot.address}",
            once=True,
        )

    def set_limits(self, per_job: int, total: int) -> Receipt:
        """Set how much of the sender's stake can be locked in one job and in all, in base units."""
        intent = f"limit the hot key to {format_amount(per_job)} tokens a job and {format_amount(total)} in all"
        return self._send("setLimits", per_job, total, intent=intent)

    def revoke_signer(self) -> Receipt:
        """Take the sender's hot key off."""
        return self._send("revokeSigner", intent="revoke the hot key")

    def request_unbond(self, amount: int) -> tuple[Receipt, int | None]:
        """Start to unbond free stake; returns the receipt and the request's id (None in dry mode)."""
        intent = f"unbond {format_amount(amount)} tokens"
        receipt = self._send("requestUnbond", amount, intent=intent, once=True)
        return receipt, None if receipt.dry else receipt.event("UnbondRequested").args["id"]

    def cancel_unbond(self, unbond_id: int) -> Receipt:
        """Return an unbonding request to free stake."""
        return self._send("cancelUnbond", unbond_id, intent=f"cancel unbonding {unbond_id}")

    def withdraw(self, unbond_id: int) -> Receipt:
        """Pay a matured request out."""
        return self._send("withdraw", unbond_id, intent=f"withdraw unbonding {unbond_id}")

    def withdraw_credits(self) -> Receipt:
        """Pay all credits of the sender out."""
        return self._send("withdrawCredits", intent="withdraw credits")

    def transfer_credit(self, to: str, amount: int) -> Receipt:
        """Hand credits of the sender to another account."""
        return self._send("transferCredit", to, amount, intent=f"hand credits to {to}")


def _address_or_none(address: str) -> str | None:
    return None if int(address, 16) == 0 else address
