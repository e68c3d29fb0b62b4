"""The check of the merged model's loss, at the verifier."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.engine.steps import merge
from sentinel_market.engine.steps.loss_check import make_loss_check
from sentinel_market.protocol.market import LeaseId
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.verification.claims import digest_weights
from testbed.honest import train_on_records
from testbed.scripted_job import ROUNDS, StartJob, scale

pytestmark = pytest.mark.usefixtures("small_lora")

LIAR = LeaseId(2, 1)


@pytest.fixture
def strict_fence(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep only the updates with which the loss falls, because that of the tiny model hardly moves."""
    monkeypatch.setattr("sentinel_market.engine.steps.merge.LOSS_FENCE", 1e-9)


@pytest.mark.slow
@pytest.mark.usefixtures("strict_fence")
def test_a_harmful_update_is_left_out_and_still_recorded(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    # The CPU's last bits would choose the sample. On some samples, the honest step raises the loss a little too.
    monkeypatch.setattr(merge, "make_loss_check", lambda *args, seed, **rest: make_loss_check(*args, seed="4", **rest))
    job = start_job(replicas=3, local_steps=2, rounds=replace(ROUNDS, seconds=2))
    job.train(replica=1, local_steps=1, settle=False)
    job.train(replica=2, lies={0: ("gradient", scale(-1))})
    job.wait_for_record(limit=30)

    assert job.last_round.left_out == (2,)
    assert job.paid_steps(LIAR) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("strict_fence")
def test_a_local_run_leaves_out_the_same_honest_updates(start_job: StartJob) -> None:
    job = start_job(replicas=3, local_steps=2, learning_rate=1.0, warmup_steps=0)
    # At this learning rate, the CPU's last bits decide in which round the loss first rises.
    while not job.last_round.left_out:
        job.train_round()
    (local,) = train_on_records(job.spec, job.corpus, job.records, job.build_stages())

    assert job.rebuild()[0].digest() == local.digest()


@pytest.mark.slow
def test_a_check_that_keeps_crashing_ends_the_job_and_records_its_steps(start_job: StartJob) -> None:
    job = start_job(replicas=2, local_steps=2)
    job.verifier.stages[0].load_weights = Mock(side_effect=ProcessFailedError("it has crashed"))
    job.train_round()

    assert job.records[-1].last
    assert job.paid_steps() == 2


@pytest.mark.slow
def test_the_weights_are_hashed_once_in_a_round(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job, digest = start_job(replicas=3), Mock(wraps=digest_weights)
    job.train_round(settle=False)
    for module in ("verifier.rounds.round", "sentinel_market.verification.claims"):
        monkeypatch.setattr(f"{module}.digest_weights", digest)
    job.settle()

    assert job.paid_steps() == ROUNDS.steps
    assert digest.call_count == 1  # This is for the next round.
