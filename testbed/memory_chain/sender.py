"""The chain in memory as one key sees it, with the contracts' checks of a transaction's sender."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.settlement import Settlement
from testbed.memory_chain.vault import require

if TYPE_CHECKING:
    from testbed.memory_chain.chain import MemoryChain


class MemoryClient:
    """The `ChainClient` of one key. It checks the sender of the transactions below, and forwards all calls."""

    def __init__(self, chain: MemoryChain, address: str) -> None:
        self.market = self.registry = self.vault = self.court = self
        self.address = address
        self._chain = chain

    def __getattr__(self, name: str) -> Any:
        return getattr(self._chain, name)

    def close_job(self, job_id: str) -> None:
        job = self._chain.get_job(job_id)
        require(not job.is_closed, "JobIsClosed")
        self._require_acts_for(job.submitter)
        self._chain.close_job(job_id)

    def leave_slot(self, job_id: str, lease: LeaseId) -> None:
        self._require_acts_for(self._chain.get_lease(job_id, lease).worker)
        self._chain.leave_slot(job_id, lease)

    def close_round(self, record: RoundRecord) -> SimpleNamespace:
        self._require_acts_for(self._chain.get_job(record.job).terms.verifier)
        return self._chain.close_round(record)

    def settle(self, job_id: str, settlements: Sequence[Settlement]) -> SimpleNamespace:
        self._require_acts_for(self._chain.get_job(job_id).terms.verifier)
        return self._chain.settle(job_id, settlements)

    def resolve_pay(self, job_id: str, account: str, *, frozen: bool, release: bool) -> SimpleNamespace:
        require(job_id in self._chain.jobs, "UnknownJob")
        require(self.address == self._chain.owner_account, "NotOwner")
        return self._chain.resolve_pay(job_id, account, frozen=frozen, release=release)

    def _require_acts_for(self, account: str) -> None:
        require(self._chain.acts_for(account, self.address), "NotAuthorized")
