"""Pipelines whose workers have two ranks each. Every update is replayed before its record."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.node.process import job_process
from sentinel_market.node.process.job_process import choose_rank_devices, native_class
from sentinel_market.node.process.rank import Role
from sentinel_market.protocol.job import JobSpec
from testbed.localnet import Party
from testbed.market import Market, make_spec, open_policy, worker_options
from tests.integration.programs.checks import assert_complete, dropped_accounts
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

pytestmark = [pytest.mark.chain, pytest.mark.live]


@pytest.mark.parametrize("tensor_parallel", [False, True], ids=["fsdp", "tensor-parallel"])
def test_sharded_workers_pass_their_audits(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch, tensor_parallel: bool
) -> None:
    devices = Devices("cpu", 2, tensor_parallel=tensor_parallel)
    num_ranks: set[tuple[Role, int]] = set()

    def count_ranks(spec: JobSpec, own: Devices, role: Role) -> list[str]:
        names = choose_rank_devices(spec, own, role)
        num_ranks.add((role, len(names)))
        return names

    def start(party: Party, serve: Callable[..., None], *args: object) -> None:
        market.start(party, lambda participant: serve(replace(participant, devices=devices), *args))

    monkeypatch.setattr(job_process, "choose_rank_devices", count_ranks)
    verifier = market.verifier()
    start(verifier, verifier_service.serve, open_policy(None))
    for slot in range(2):
        start(market.party(), worker_service.serve, worker_options(slot=slot), StageTrainer)
    spec = make_spec(
        model, steps=4, stages=2, audit="all", batch_size=3, microbatch_size=1, compute_class=native_class(devices)
    )

    records = market.wait_for_end(market.post(spec, verifier))

    assert num_ranks == {("worker", 2), ("verifier", 2 if tensor_parallel else 1)}
    assert not dropped_accounts(market, records)
    assert sum(work.steps for record in records for work in record.work) == 2 * 4
    if not tensor_parallel:
        assert_complete(market, spec, records)  # The result has the bits of one device.
