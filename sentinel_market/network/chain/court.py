"""The client of the Court contract, which slashes a worker on a countersigned report. Use it as `ChainClient.court`."""

from collections.abc import Mapping
from dataclasses import asdict

from sentinel_market.network.chain.contract import ContractClient
from sentinel_market.network.chain.reader import ChainReader
from sentinel_market.network.chain.structs import decode_slash
from sentinel_market.network.chain.transactor import TransactionReceipt, Transactor
from sentinel_market.protocol.market import Domain, Job, LeaseId, Report, Slash


class Court(ContractClient):
    """The client of contracts/core/Court.sol."""

    NAME = "Court"

    def __init__(self, reader: ChainReader, transactor: Transactor, domain: Domain) -> None:
        super().__init__(reader, transactor)
        self._domain = domain

    def slash(self, report: Report, signature: bytes, countersignatures: Mapping[str, bytes]) -> TransactionReceipt:
        """Slash and ban the accused worker, return its held and frozen pay in that job, and reward the signers.

        Args:
            signature: The reporter's signature of the report's digest.
            countersignatures: The signatures of exactly `Deployment.countersignatures` other verifiers, by account.
        """
        accounts, signatures = list(countersignatures), list(countersignatures.values())
        call = self.functions.slash(report.to_struct(), signature, accounts, signatures)
        return self._transactor.send(call, intent=f"slash {report.accused}")

    def list_slashes(self, job: Job) -> list[Slash]:
        """Return the slashes of a job, oldest first. Each earlier lease of a slot takes one request."""
        market = self._reader.get_contract("Market").functions
        slashed = []
        for slot in job.slots:
            if slot.newest is None:
                continue
            # The job shows only whether each slot's newest lease is slashed, so all earlier leases must be read.
            newest = slot.newest.id
            candidates = [LeaseId(newest.slot, number) for number in range(1, newest.lease)]
            if slot.newest.slashed:
                candidates.append(newest)
            for accused in candidates:
                call = market.getLease(bytes.fromhex(job.id), asdict(accused))
                block = self._reader.call(call, block=job.block)["slashedBlock"]
                if block:
                    slashed.append((block, accused))
        retry = self._reader.provider.retry
        return [retry(self._fetch_slash, job, accused, block) for block, accused in sorted(slashed)]

    def _fetch_slash(self, job: Job, accused: LeaseId, block: int) -> Slash:
        stake_slashed = self._reader.get_contract(self.NAME).events.StakeSlashed
        for event in self._reader.logs.fetch([stake_slashed], first_block=block, last_block=block, indexed=[job.id]):
            slash = decode_slash(event.args, event.transaction)
            if slash.report.accused == accused and slash.case == self._domain.report_digest(slash.report):
                return slash
        raise self._reader.provider.reject_answer(f"it lacks the slash of {accused} in block {block}")
