"""The rule by which a swarm's worker is asked to leave."""

from dataclasses import replace

import pytest

from sentinel_market.protocol.laggards import find_laggards
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.rounds import ReplicaResult, build_record, plan_round
from tests.unit.protocol.support import first_leases, make_spec

DIGEST = "1" * 64
SHARE = 1000


def is_first_a_laggard(rounds: list[tuple[int, ...]], *, first_cursor: int = 0) -> bool:
    """Evaluate the rule after rounds in which three workers have added these steps."""
    spec, roster = make_spec(replicas=3), tuple(first_leases(0, 1, 2))
    spec = replace(spec, training=replace(spec.training, steps=3 * SHARE, local_steps=100))
    fields = {"checkpoint": DIGEST, "roster": roster, "dropped": (), "last": False}
    records = [RoundRecord(job=DIGEST, parent=DIGEST, work=(), cursors=(first_cursor, 0, 0), **fields)]
    for steps in rounds:
        plan = plan_round(DIGEST, spec, records[-1], DIGEST)
        results = [ReplicaResult(plan=own, steps=steps[own.replica], newest_updates=(DIGEST,)) for own in plan.replicas]
        records.append(build_record(plan, results, **fields))
    return roster[0] in find_laggards(spec, records)


@pytest.mark.parametrize(("steps", "is_laggard"), [(0, True), (4, True), (5, False)])
def test_a_tenth_of_the_median_is_enough(steps: int, is_laggard: bool) -> None:
    assert is_first_a_laggard([(steps, 50, 100)] * 3) is is_laggard


def test_two_rounds_are_too_few() -> None:
    assert not is_first_a_laggard([(0, 50, 50)] * 2)


def test_a_round_in_which_nobody_delivers_does_not_count() -> None:
    assert not is_first_a_laggard([(0, 50, 50), (0, 0, 0), (0, 50, 50)])


@pytest.mark.parametrize("batches_left", [0, 3])
def test_a_worker_that_runs_out_of_batches_is_no_laggard(batches_left: int) -> None:
    assert not is_first_a_laggard([(1, 50, 50)] * 3, first_cursor=SHARE - batches_left)


def test_a_worker_whose_neighbours_cheat_is_no_laggard() -> None:
    """The first pipeline loses each round to a new cheat, the second is silent, and the third delivers."""
    spec = make_spec(stages=2, replicas=3)
    roster = list(first_leases(*range(6)))
    fields = {"checkpoint": DIGEST, "last": False}
    records = [
        RoundRecord(job=DIGEST, parent=DIGEST, work=(), cursors=(0, 0, 0), roster=tuple(roster), dropped=(), **fields)
    ]
    for _ in range(3):
        plan = plan_round(DIGEST, spec, records[-1], DIGEST)
        result = ReplicaResult(plan=plan.replicas[2], steps=1, newest_updates=(DIGEST, DIGEST))
        cheat = roster[1]
        roster[1] = replace(cheat, lease=cheat.lease + 1)
        records.append(build_record(plan, [result], roster=tuple(roster), dropped=[cheat], faulty=[cheat], **fields))

    assert find_laggards(spec, records) == set(first_leases(2, 3))
