"""The draw of audits has the job's rate, and no worker can predict it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.protocol.job import RoundsSection, VerificationSection
from sentinel_market.protocol.market import GAP, Work
from sentinel_market.protocol.rounds import audit_rate, audited_share
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.verification.draw import HashChain, is_drawn, list_draws
from testbed.models import make_job_spec
from tests.unit.protocol.support import JOB, first_leases, make_record

MODEL = ModelSection(name="any")
NUM_BLOCKS = 4000


def draw_often(*steps: int, num_workers: int = 2, verifier: str = "a", link: str = JOB) -> list[set[int]]:
    """Return the drawn slots of one record in many blocks. A worker can do 40 steps, and 1 step in 100 is drawn."""
    spec = make_job_spec(MODEL, steps=16_000, replicas=8, local_steps=40)
    roster = first_leases(*range(num_workers)) + (GAP,) * (8 - num_workers)
    work = tuple(Work(slot=slot, lease=1, steps=count, newest_update=JOB) for slot, count in enumerate(steps))
    record = make_record((), (), work)
    return [
        {work.slot for work in list_draws(spec, record, hex(block), roster=roster, verifier=verifier, link=link)}
        for block in range(NUM_BLOCKS)
    ]


def count_share(draws: list[set[int]], *slots: int) -> float:
    """Return the share of the blocks that draw all these slots."""
    return sum(drawn.issuperset(slots) for drawn in draws) / NUM_BLOCKS


@pytest.mark.parametrize(("steps", "replicas", "audits"), [(2000, 1, 20), (32_000, 16, 20), (40, 1, 10), (640, 16, 20)])
def test_each_slot_gets_twenty_audits_but_a_single_replica_at_most_a_quarter_of_its_steps(
    steps: int, replicas: int, audits: int
) -> None:
    rate = audit_rate(make_job_spec(MODEL, steps=steps, replicas=replicas))
    draws = [
        is_drawn(bytes(16), f"worker {worker}", str(step), rate=rate)
        for worker in range(50)
        for step in range(steps // replicas)
    ]
    assert sum(draws) / 50 == pytest.approx(audits, rel=0.15)


@pytest.mark.parametrize(("secret", "worker"), [(b"another secret..", "worker"), (bytes(16), "neighbour")])
def test_the_draws_of_another_verifier_or_for_another_worker_predict_nothing(secret: bytes, worker: str) -> None:
    steps = [str(step) for step in range(2000)]
    known = [step for step in steps if is_drawn(secret, worker, step, rate=0.25)]
    hits = sum(is_drawn(bytes(16), "worker", step, rate=0.25) for step in known)
    assert hits / len(known) == pytest.approx(0.25, abs=0.06)


def test_a_short_secret_is_refused() -> None:
    with pytest.raises(ValueError, match="16 bytes"):
        is_drawn(bytes(15), "worker", "0", rate=0.25)


def test_the_share_counts_the_last_audit_of_each_round() -> None:
    spec = replace(make_job_spec(MODEL), rounds=RoundsSection(steps=10))
    assert audited_share(replace(spec, verification=VerificationSection(num_audits=0))) == pytest.approx(0.1)
    assert audited_share(spec) == pytest.approx(audit_rate(spec) + 0.1, abs=1e-3)
    assert audited_share(replace(spec, verification=VerificationSection(audit="all"))) == 1


@pytest.mark.parametrize(
    ("steps", "num_workers", "shares"),
    [
        ((10, 40), 2, (0.1, 0.4)),
        ((5, 15), 2, (0.05, 0.15)),
        ((1, 3), 2, (0.05, 0.15)),
        ((1,), 8, (0.8,)),
        ((0,), 2, (0,)),
    ],
    ids=["usual", "a quarter", "below a quarter", "one of eight delivers", "no steps"],
)
def test_a_swarms_draws_follow_the_steps_but_count_at_least_a_quarter_of_the_possible_steps(
    steps: tuple[int, ...], num_workers: int, shares: tuple[float, ...]
) -> None:
    draws = draw_often(*steps, num_workers=num_workers)
    assert [count_share(draws, slot) for slot in range(len(steps))] == pytest.approx(shares, abs=0.02)


def test_the_slots_and_the_verifiers_of_a_record_are_drawn_independently() -> None:
    assert count_share(draw_often(40, 40), 0, 1) == pytest.approx(0.4 * 0.4, abs=0.02)
    assert draw_often(40, 40) != draw_often(40, 40, verifier="b")


def make_chain(seed: str = JOB, *, steps: int = 100) -> HashChain:
    """Return a whole chain, as its verifier has it."""
    chain = HashChain(make_job_spec(MODEL, steps=steps))
    assert chain.extend(chain.last_number, seed)
    return chain


def test_a_link_reveals_the_earlier_links_and_no_later_one() -> None:
    whole, known = make_chain(), HashChain(make_job_spec(MODEL, steps=100))
    assert known.extend(1, whole.find(1))
    assert known.extend(5, whole.find(5))
    assert not known.extend(3, whole.find(3))  # A repeated link is no false link.
    assert known.extend(6, whole.find(6))

    assert [known.find(number) for number in range(8)] == [*map(whole.find, range(7)), None]
    assert whole.find(5) == digest_blob(whole.find(6).encode())


def test_a_second_commitment_is_refused_and_so_are_all_links_after_it() -> None:
    first, second, known = make_chain(), make_chain("2" * 64), HashChain(make_job_spec(MODEL, steps=100))
    known.extend(1, first.find(1))

    assert not known.extend(2, second.find(2))
    assert not known.extend(2, first.find(2))
    assert known.find(2) is None


def test_a_hostile_number_costs_no_more_than_a_chain_of_bounded_length() -> None:
    known = HashChain(make_job_spec(MODEL, steps=100_000_000))
    assert known.last_number < 300_000
    assert not known.extend(known.last_number + 1, JOB)
