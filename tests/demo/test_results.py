"""The demo's own judge: a claim that the chain does not bear out is a failure."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from sentinel_market.cli.local.crew import Cast
from sentinel_market.data.prepare import Sample
from sentinel_market.demo.outage import Outage
from sentinel_market.demo.plan import Hostile, Victims
from sentinel_market.demo.play import exact
from sentinel_market.demo.results import check, detections
from sentinel_market.demo.run import JobRun, Killed, verification_share
from sentinel_market.domain.job_spec import parse_job, template
from sentinel_market.domain.pay import last_step

SPEC = parse_job(template(training__steps=2, training__epoch_steps=2, parallelism__replicas=2))
WORK = 2 * SPEC.training.microbatches * SPEC.market.price_per_microbatch
DRAWN = {"worker-0": 6, "worker-1": WORK - 9, "verifier-0": 1, "verifier-1": 1, "verifier-2": 1}


@dataclass
class FakeChain:
    """What the judge reads of the chain."""

    state: str = "settled"
    budget: int = 100
    paid: int = 70
    refunded: int = 28
    fee: int = 2
    claimed_total: int = 70
    posted_step: int = last_step(SPEC)
    honest_leaf: int = WORK - 9
    keep: int = 6
    banned: set[str] = field(default_factory=lambda: {"worker-0"})

    def market(self) -> Any:
        money = SimpleNamespace(
            budget=self.budget, paid=self.paid, refunded=self.refunded, fee=self.fee, claimed=self.claimed_total
        )
        leaves = {**DRAWN, "worker-0": 9, "worker-1": self.honest_leaf}
        reader = SimpleNamespace(
            escrow=SimpleNamespace(
                money=lambda _job: money,
                claimed=lambda _job, account: DRAWN[account],
                records=lambda _job: [SimpleNamespace(step=self.posted_step, amounts=leaves)],
                keep_of=lambda _job, _account: SimpleNamespace(keep=self.keep),
            ),
            market=SimpleNamespace(job=lambda _job: SimpleNamespace(state=self.state)),
            vault=SimpleNamespace(is_banned=lambda account: account in self.banned),
        )
        people = {
            name: SimpleNamespace(account=name)
            for name in ("worker-0", "worker-1", "verifier-0", "verifier-1", "verifier-2")
        }
        return SimpleNamespace(reader=reader, people=people)


def run() -> JobRun:
    cast = Cast.of(workers=2, verifiers=3)
    found = JobRun(cast, SPEC, 1, dict.fromkeys(cast.verifiers, 5), (Hostile(0, "sign_flip", 0, 1),))
    found.steps = [{"step": 0, "loss": 2.0}, {"step": 1, "loss": 1.0}]
    found.stake_after = dict(found.stake_before)
    return found


def summary(**changes: Any) -> dict[str, Any]:
    rows = [
        {"banned": True, "stake_before": "10", "stake_after": "5"},
        {"banned": False, "stake_before": "10", "stake_after": "10"},
    ]
    return {"workers": rows, **changes}


def failed(chain: FakeChain, one: JobRun, data: dict[str, Any]) -> list[str]:
    return [c.text for c in check(chain.market(), one, data) if not c.holds]


def test_only_the_very_answer_counts_as_exact() -> None:
    assert exact([Sample([1], "?", "job 1")] * 4, ["job 1", "job 12", "Job 1", ""]) == 0.25


def test_a_true_run_passes() -> None:
    assert failed(FakeChain(), run(), summary()) == []


@pytest.mark.parametrize(
    ("chain", "word"),
    [
        (FakeChain(state="closing"), "settled"),
        (FakeChain(paid=71, claimed_total=71), "budget"),
        (FakeChain(claimed_total=69), "claimed"),
        (FakeChain(banned=set()), "banned and slashed"),
        (FakeChain(posted_step=1), "last signed record"),
        (FakeChain(honest_leaf=WORK - 8), "exactly once"),
        (FakeChain(honest_leaf=WORK - 8), "worker-1 got what the last record says"),
        (FakeChain(keep=5), "worker-0 got what it had earned before"),
    ],
)
def test_what_the_chain_does_not_say_fails(chain: FakeChain, word: str) -> None:
    assert any(word in text for text in failed(chain, run(), summary()))


def test_an_honest_worker_that_lost_stake_fails() -> None:
    data = summary()
    data["workers"][1]["stake_after"] = "9"
    assert failed(FakeChain(), run(), data) == ["worker-1 (honest) keeps its stake"]


def test_an_untrained_step_fails() -> None:
    one = run()
    one.steps.pop()
    assert failed(FakeChain(), one, summary()) == ["all 2 steps were trained"]


def test_detection_counts_from_the_first_bad_frame() -> None:
    one = run()
    one.first_bad_step = {0: 3}
    one.verdicts = [
        {"kind": "quarantined", "slot": 0, "step": 5, "at": 100.0},
        {"kind": "executed", "slot": 0, "step": 5, "at": 104.5},
    ]
    assert detections(one) == [(2, 4.5)]


def test_the_share_of_verification_counts_each_worker_once() -> None:
    one = run()
    seat = {
        "sections": {"check": 1.0, "crypto": 1.0, "recompute": 1.0, "evidence": 0.0, "reduce": 9.0},
        "replays": 1.0,
        "process": 20.0,
        "workers": [{"id": "0-1", "process": 30.0, "overhead": 0.5}],
    }
    one.costs = [seat, seat]
    assert verification_share(one) == pytest.approx(2 * 4.5 / (40.0 + 30.0))


def test_a_step_that_two_seats_tell_counts_once() -> None:
    one = run()
    one.steps = one.steps[::-1] * 2
    assert one.losses == [(0, 2.0), (1, 1.0)]


def test_death_and_return_are_read_from_the_logs_and_not_from_the_plan() -> None:
    one = run()
    crew = MagicMock(cast=one.cast, **{"spec.training.steps": 20})
    outage = Outage(crew, Victims(verifier=2, slot=1, step=3), print)
    for done, calls in ((2, (0, 0)), (4, (1, 0)), (5, (1, 0)), (6, (1, 1)), (7, (1, 1))):
        outage.on_step(done)
        assert (crew.kill.call_count, crew.restart.call_count) == calls
    work = {4: [0], 5: [0], 6: [], 9: [2]}
    one.steps = [{"step": step, "at": (step - 4) * 1e12, "multisets": [[[1, did]]]} for step, did in work.items()]
    assert outage.measured(one) == [Killed("verifier", 5, None), Killed("worker", 5, 9)]
