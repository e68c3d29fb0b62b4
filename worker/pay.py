"""Pay that no seat signs for: a worker objects to false pay roots, shows its receipts to the chain in time, and
collects what they are worth.

Needs no seat and no coordinator that means well. Where the last root promises what the receipts say, nothing is sent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import JOB_OVER, attempt
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.root_watch import RootWatch
from sentinel_market.domain.amounts import show_amount
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.merkle import pay_leaf, verify
from sentinel_market.domain.messages import Signed, WorkReceipt
from sentinel_market.domain.pay_terms import pay_terms
from sentinel_market.errors import ChainMismatch, PeerGone
from sentinel_market.waiting import cycle
from sentinel_market.wire.http_client import CoordinatorClient, Refused
from worker.receipts import kept_receipts

log = logging.getLogger("worker")


def promised(
    client: ChainClient, coordinator: CoordinatorClient, job_id: int, epoch: int, account: str
) -> tuple[int, list[bytes]]:
    """What the root of an epoch says about an account, in base units, with the proof. ChainMismatch where the proof
    that the coordinator has does not lead to the root on chain."""
    try:
        leaves = coordinator.settlement(job_id, epoch, account).leaves if epoch else []
    except Refused as error:
        if error.code != "no-leaf":
            raise PeerGone(str(error)) from None
        leaves = []
    if not leaves:
        return 0, []
    amount, proof = int(leaves[0].cumulative), [bytes.fromhex(one.removeprefix("0x")) for one in leaves[0].proof]
    root, leaf = client.escrow.root(job_id, epoch).root, pay_leaf(job_id, account, amount, keccak256)
    if not verify(root, leaf, proof, keccak256):
        raise ChainMismatch(
            f"the coordinator's proof for {account} does not lead to the root of epoch {epoch} of job {job_id} on "
            "chain; use another coordinator (SENTINEL_COORDINATOR)"
        )
    return amount, proof


class WorkerPay:
    """The pay of one account on one job."""

    def __init__(
        self,
        client: ChainClient,
        coordinator: CoordinatorClient,
        job_id: int,
        spec: JobSpec,
        account: str,
        folder: Path,
        say: Callable[[str], None],
    ) -> None:
        """``folder``: where its receipts are kept."""
        self._client, self._coordinator, self._folder, self._say = client, coordinator, folder, say
        self._job_id, self._account = job_id, account
        self._replicas = spec.parallelism.replicas
        self._stages = pay_terms(spec, keccak256).stages
        self._roots = RootWatch(client, job_id, spec, partial(coordinator.pay_leaves, job_id))

    def look(self) -> bool:
        """Do what is due now. Returns whether nothing more can come."""
        return cycle((self._object, self.use_receipts, self._collect))

    def _object(self) -> bool:
        if objected := self._roots.object_if_false():
            self._say(objected)
        return True

    def _collect(self) -> bool:
        if amount := self._client.escrow.allotted(self._job_id, self._account):
            self._client.escrow.collect(self._job_id, self._account)
            self._say(f"{show_amount(amount)} were paid for receipts of job {self._job_id}")
        return True

    def use_receipts(self) -> bool:
        """Show them to the chain while it takes them, if no root pays all that was done; have them settled after that.
        Returns whether nothing more can come."""
        client, job_id = self._client, self._job_id
        state, now = client.market.job(job_id).state, client.now()
        if state != "closing":
            return state in JOB_OVER
        if now >= client.receipts.taken_until(job_id):
            # Refused while a case is open, or while a root has to be claimed first.
            settled = [attempt(client.receipts.settle, *at) for at in self._kept() if client.receipts.registered(*at)]
            # The last root may still be found false; then receipts are taken again.
            return all(settled) and client.escrow.root(job_id, client.escrow.last_epoch(job_id)).active_at <= now
        if self._is_owed() and (count := self._register()):
            self._say(
                f"no root pays all that was done for job {job_id}: {count} receipt(s) are registered on chain and paid "
                "when its evidence tail is over (`sentinel pay claim`)"
            )
        return False

    def _kept(self) -> dict[tuple[int, int, int, int], Signed[WorkReceipt]]:
        """Own receipts, by job, slot, nonce and the seat's number."""
        client, job_id, found = self._client, self._job_id, {}
        seats = {seat.account: seat.index for seat in client.seats.of_job(job_id)}
        for receipt in kept_receipts(self._folder, job_id, client.network.domain("JobMarket")):
            one = receipt.message
            assigned = client.market.assignment(job_id, one.slot, one.nonce).account
            if one.verifier in seats and assigned == self._account:
                found[job_id, one.slot, one.nonce, seats[one.verifier]] = receipt
        return found

    def _worth(self, one: WorkReceipt) -> int:
        """Twice its pay, in base units."""
        return one.units * self._stages[one.slot // self._replicas].price

    def _is_owed(self) -> bool:
        """Whether own receipts are worth more than the newest root promises, or was paid."""
        client, job_id, account = self._client, self._job_id, self._account
        known = client.escrow.claimed(job_id, account)
        try:
            said, _ = promised(client, self._coordinator, job_id, client.escrow.last_epoch(job_id), account)
        except (PeerGone, ChainMismatch) as error:
            log.info("what the newest root promises is not known: %s", error)
        else:
            known = max(known, said)
        return sum(self._worth(one.message) for one in self._kept().values()) // 2 > known

    def _register(self) -> int:
        """Show every receipt that is worth more than what the chain knows; returns how many were. Not every newer one:
        a seat may have shown one that says less, to take the worker's place there."""
        count = 0
        for at, receipt in self._kept().items():
            known = self._client.receipts.registered(*at)
            if known is None or known.worth < self._worth(receipt.message):
                self._client.receipts.register(receipt, at[-1], self._stages[receipt.message.slot // self._replicas])
                count += 1
        return count
