"""CommitteeArbitrator: who rules on appeals and complaints, their rulings, their fees."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.chain.abis import bits
from sentinel_market.chain.contract import Contract
from sentinel_market.chain.reverts import RULINGS
from sentinel_market.chain.transaction import Receipt


@dataclass(frozen=True, kw_only=True, slots=True)
class MemberVerdict:
    """One member's signed ``ArbitrationVerdict``."""

    member: int
    transcript_hash: bytes
    deadline: int
    signature: bytes


@dataclass(frozen=True, kw_only=True, slots=True)
class Dispute:
    """A dispute as the chain has it."""

    set_version: int
    signed: tuple[int, ...]
    ruling: str


class CommitteeArbitrator(Contract):
    """Reads and writes of the committee."""

    NAME = "CommitteeArbitrator"

    # --- reading

    def members(self, set_version: int | None = None) -> tuple[tuple[str, ...], int]:
        """(addresses, how many decide) of a member list; the newest when no version is given."""
        version = self._call("latestSet") if set_version is None else set_version
        members, threshold = self._call("getSet", version)
        return tuple(members), int(threshold)

    def set_of_job(self, job_id: int) -> int:
        """The version of the member list that decides the cases of a job; 0 when there is none."""
        return int(self._call("setOfJob", job_id))

    def dispute(self, case_id: bytes) -> Dispute:
        """A dispute; set version 0 when there is none."""
        raw = self._call("getDispute", case_id)
        return Dispute(set_version=raw.setVersion, signed=bits(raw.signed), ruling=RULINGS[raw.ruling])

    def is_party(self, case_id: bytes, account: str) -> bool:
        """Whether an account, or the owner of this hot key, may not judge a case."""
        return bool(self._call("isParty", case_id, account))

    def fee_due(self, case_id: bytes, member: int) -> int:
        """What a member who signed the ruling can be credited with now."""
        dispute = self.dispute(case_id)
        if member not in dispute.signed:
            return 0
        paid = int(self._client.call("ViolationCourt", "arbitratorPaid", case_id))
        drawn = int(self._call("feeDrawn", case_id, member))
        return paid // len(dispute.signed) - drawn

    # --- writing

    def submit_ruling(self, case_id: bytes, ruling: int, verdicts: Sequence[MemberVerdict]) -> Receipt:
        """Decide a dispute with enough members' signatures of one ruling."""
        return self._send(
            "submitRuling",
            case_id,
            ruling,
            sorted(verdicts, key=lambda verdict: verdict.member),
            intent=f"rule on case 0x{case_id.hex()}",
        )

    def settle_fee(self, case_id: bytes, member: int) -> Receipt:
        """Credit a member with its part of the fee."""
        intent = f"settle the fee of member {member} in case 0x{case_id.hex()}"
        return self._send("settleFee", case_id, member, intent=intent)
