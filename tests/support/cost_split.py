"""Compare the split of a job's cost with the balances that a real local chain has credited.

Nothing is trained: the records are scripted, at odd prices.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.market import LeaseId, Work
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.results.cost import Cost, read_cost
from testbed.coordinator import RunningCoordinator
from testbed.jobs_on_chain import make_acceptance, post_job, settle
from testbed.localnet import UNIT, LocalNet
from testbed.small_job import DIGEST, make_spec

_PRICES: Final = {
    "price": 1_000_003,
    "verifier_price": 300_007,
    "start_fee": 700_001,
    "storage_fee": 50_021,
}


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A job with two paid rounds. The drop and the close come between them.

    Attributes:
        gas_price: The price of a million gas. By default, a unit of gas costs one base unit.
    """

    stages: int = 1
    replicas: int = 1
    drops_worker: bool = False
    closes: bool = False
    gas_price: int = 1_000_000


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The split of a job's cost, and what the chain shows.

    Attributes:
        errors: By party, the split's amount less the change of its balance on the chain.
        gas_used: The gas that the records and settlements really took.
    """

    cost: Cost
    errors: dict[str, int]
    gas_used: int


class _Job:
    """A scenario on contracts of its own, so that every balance comes from this job."""

    def __init__(self, localnet: LocalNet, scenario: Scenario) -> None:
        self.net = net = localnet.deploy(gas_price=scenario.gas_price)
        self.submitter, self.worker = net.party(), net.party(100 * UNIT)
        self.verifier = net.party()
        self.funds = net.reader.token.balance_of(self.submitter.account)
        self.spec = make_spec(stages=scenario.stages, replicas=scenario.replicas)
        terms = _PRICES | {"stages": scenario.stages, "replicas": scenario.replicas, "steps": 20}
        self.id = post_job(net, self.submitter, self.verifier, accept=False, job_file=self.spec.digest(), **terms)
        self.gas_used = 0
        self._localnet = localnet

    def claim(self, slot: int) -> LeaseId:
        return self.worker.chain.market.claim_slot(self.id, slot, self.worker.account)

    def record(
        self, paid: Sequence[LeaseId], *, cursor: int, dropped: Sequence[LeaseId] = (), last: bool = False
    ) -> None:
        """Pay two steps to each of these leases."""
        job = self.net.reader.market.get_job(self.id)
        record = replace(
            make_acceptance(job),
            parent=job.newest_record,
            work=tuple(Work(**vars(lease), steps=2, newest_update=DIGEST) for lease in paid),
            cursors=(cursor,) * job.terms.replicas,
            dropped=tuple(dropped),
            last=last,
        )
        self.gas_used += self._localnet.read_gas(self.verifier.chain.market.close_round(record).block)

    def settle(self) -> None:
        """Release all held pay."""
        self.gas_used += self._localnet.read_gas(settle(self.id, self.verifier, self.worker.account))

    def balance(self, account: str) -> int:
        return self.net.reader.vault.get_account(account).balance


def run_scenario(localnet: LocalNet, scenario: Scenario, folder: Path) -> Outcome:
    """Play a job up to its refund. The coordinator keeps its files in `folder`."""
    job = _Job(localnet, scenario)
    chain, submitter = job.net.reader, job.submitter
    job.record((), cursor=0)
    leases = [job.claim(slot) for slot in range(scenario.stages * scenario.replicas)]
    job.record(leases, cursor=2, dropped=leases[:1] if scenario.drops_worker else ())
    if scenario.drops_worker:
        leases[0] = job.claim(0)
    if scenario.closes:
        submitter.cold_chain.market.close_job(job.id)
    job.record(leases, cursor=4, last=True)
    job.settle()
    submitter.cold_chain.market.refund_job(job.id)

    with (
        RunningCoordinator(job.net.network, folder) as server,
        CoordinatorClient(server.url, chain.domain, submitter.cold_key) as coordinator,
    ):
        history = JobHistory(chain, coordinator, job.id, job.spec)
        history.refresh()
    cost = read_cost(history)
    paid = job.funds - chain.token.balance_of(submitter.account) - job.balance(submitter.account)
    errors = {
        "submitter": cost.total - paid,
        "workers": cost.workers - job.balance(job.worker.account),
        "verifier": cost.verifier + cost.gas - job.balance(job.verifier.account),
        "coordinator": cost.fees - job.balance(chain.deployment.coordinator),
    }
    return Outcome(cost=cost, errors=errors, gas_used=job.gas_used)
