"""The rules of pay periods: the draw, when a period is due, who is turned away, and whose turn it is."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

import pytest

from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.rounds import plan_round
from sentinel_market.protocol.settlement import MAX_PERIOD_SECONDS
from sentinel_market.verification.periods import (
    PayPeriod,
    Queue,
    RecordedUpdate,
    TimeShares,
    UnprovenUpdates,
    add_update,
    find_next_periods,
    find_turned_away,
    list_due,
)
from tests.unit.protocol.support import first_leases, make_job, make_record, make_spec

NUM_DRAWS: Final = 1000
SPEC: Final = make_spec(stages=2, replicas=2, steps=200)
HOLDER, GONE = str(LeaseId(0, 1)), "an account without a slot"


def make_update(*accounts: str, record: int = 1, replica: int = 0, steps: int = 1) -> RecordedUpdate:
    """Return an update with one stage for each of these accounts."""
    workers = first_leases(*range(len(accounts)))
    return RecordedUpdate(round=record, replica=replica, digest="", steps=steps, workers=workers, accounts=accounts)


def draw(updates: Sequence[RecordedUpdate], seed: int = 0) -> dict[str, PayPeriod]:
    periods: dict[str, PayPeriod] = {}
    for update in updates:
        periods = add_update(periods, update, secret=seed.to_bytes(32), record=str(update.round), time=update.round)
    return periods


def measure_kept_shares(updates: Sequence[RecordedUpdate]) -> list[float]:
    """Return how often the account `a` keeps each of these updates."""
    counts = Counter(draw(updates, seed)["a"].kept for seed in range(NUM_DRAWS))
    return [counts[update] / NUM_DRAWS for update in updates]


def make_period(account: str = HOLDER, *, steps: int = 1) -> PayPeriod:
    return PayPeriod(account=account, steps=steps, kept=make_update(account), opened_at=0, first_merged_round=1)


def make_open_job(time: int = 0) -> Job:
    return replace(make_job(SPEC, first_leases(0, 1, 2, 3)), time=time, closes_at=10**6, ends_at=10**6)


# The draw.


def test_a_stage_without_an_update_opens_no_period() -> None:
    update = make_update("a", "b").model_copy(update={"missing": (1,)})

    assert set(draw([update])) == {"a"}


@pytest.mark.parametrize("steps", [(1, 1, 1, 1), (1, 9), (6, 3, 1)])
def test_a_period_keeps_an_update_in_proportion_to_its_steps(steps: tuple[int, ...]) -> None:
    updates = [make_update("a", record=number, steps=count) for number, count in enumerate(steps, start=1)]

    assert measure_kept_shares(updates) == pytest.approx([count / sum(steps) for count in steps], abs=0.04)


def test_each_replica_of_a_record_has_a_coin_of_its_own() -> None:
    updates = [make_update("a", replica=replica) for replica in range(4)]

    assert measure_kept_shares(updates) == pytest.approx([1 / 4] * 4, abs=0.04)


def test_an_account_with_several_stages_of_a_replica_has_one_draw_for_all_their_steps() -> None:
    """With a draw for each stage, the second update would be kept in 1 of 5 periods."""
    updates = [make_update("a", steps=4), make_update("a", "a", "a", "a", record=2)]

    assert draw(updates)["a"].steps == 8
    assert measure_kept_shares(updates) == pytest.approx([1 / 2, 1 / 2], abs=0.04)


def test_the_accounts_of_a_replica_share_the_coin() -> None:
    updates = [make_update("a", "b", record=number) for number in range(1, 9)]

    for seed in range(50):
        periods = draw(updates, seed)
        assert periods["a"].kept == periods["b"].kept


def test_a_neighbours_settlement_tells_a_cheat_nothing_about_its_next_draw() -> None:
    """The replay of a shared update has closed the neighbour's period, and not the cheat's.

    If each update had a fixed ticket, the cheat would now know that its own is a good one, and that a lie is safer.
    """
    shared, lie = make_update("a", "b", record=2), make_update("a", record=4, steps=2)
    updates = [make_update("b", steps=3), shared, make_update("a", record=3)]
    caught = []
    for seed in range(3 * NUM_DRAWS):
        periods = draw(updates, seed)
        if periods["b"].kept == shared != periods["a"].kept:
            caught.append(draw([*updates, lie], seed)["a"].kept == lie)

    assert sum(caught) / len(caught) == pytest.approx(1 / 2, abs=0.08)


def test_a_period_remembers_its_first_record() -> None:
    assert draw([make_update("a", record=record) for record in (3, 4, 5)])["a"].opened_at == 3


def test_the_first_unproven_update_is_merged_and_has_not_passed() -> None:
    left_out, first, second, third = (make_update("a", record=record) for record in (3, 4, 5, 6))
    left_out = left_out.model_copy(update={"is_merged": False})
    unproven = UnprovenUpdates().add_updates([left_out, first, second, third], kept=[first, third])

    assert (unproven.find_first("a"), unproven.find_first("b")) == (4, 0)
    assert unproven.remove(first).find_first("a") == 5
    assert unproven.add_updates([], kept=[]).kept == ()
    assert unproven.add_updates([], kept=[]).find_first("a") == 4
    assert unproven.add_unknown(7).add_unknown(8).find_first("b") == 7


# When a period is due. A slot does 100 steps.


@pytest.mark.parametrize(
    ("steps", "num_audits", "is_due"), [(19, 5, False), (20, 5, True), (33, 3, False), (34, 3, True), (400, 0, False)]
)
def test_a_period_is_due_with_its_share_of_a_slots_steps(steps: int, num_audits: int, is_due: bool) -> None:
    assert bool(list_due([make_period(steps=steps)], make_open_job(), num_audits=num_audits)) == is_due


@pytest.mark.parametrize("num_audits", [0, 5])
def test_a_short_period_is_due_after_three_days_without_a_slot_and_at_the_end(num_audits: int) -> None:
    working, gone = periods = [make_period(), make_period(GONE)]

    assert list_due(periods, make_open_job(MAX_PERIOD_SECONDS - 1), num_audits=num_audits) == [gone]
    assert list_due(periods, make_open_job(MAX_PERIOD_SECONDS), num_audits=num_audits) == [working, gone]
    assert list_due(periods, replace(make_open_job(), ends_at=0), num_audits=num_audits) == [working, gone]


# Turning away.


@pytest.mark.parametrize(("num_open", "turned_away"), [(15, set()), (16, {LeaseId(3, 1)})])
def test_only_a_new_lease_without_a_period_is_turned_away_at_four_periods_for_each_slot(
    num_open: int, turned_away: set[LeaseId]
) -> None:
    """The first lease is on the roster, the second has earned pay, and the third one's account has a period."""
    spec = make_spec(replicas=4)
    job = make_job(spec, first_leases(0, 1, 2, 3))
    paid = replace(job.slots[1], newest=replace(job.holders[LeaseId(1, 1)], earned=1))
    job = replace(job, slots=(job.slots[0], paid, *job.slots[2:]))
    plan = plan_round(job.id, spec, make_record((LeaseId(0, 1), *[LeaseId(0, 0)] * 3), (0,) * 4), job.id)
    accounts = [str(LeaseId(2, 1)), *map(str, range(num_open - 1))]

    assert find_turned_away({account: make_period(account) for account in accounts}, job, plan) == turned_away


# Whose turn it is.

PERIODS: Final = (Queue.LONGEST, Queue.SHORTEST)
SECONDS: Final = {Queue.FLAG: 7, Queue.LONGEST: 20, Queue.SHORTEST: 1}


def replay_in_turn(shares: TimeShares, waiting: Collection[Queue], *, seconds: int) -> Mapping[Queue, float]:
    """Return each queue's share of the next seconds."""
    used: Counter[Queue] = Counter()
    while used.total() < seconds:
        queue = shares.choose(waiting)
        shares.charge(queue, SECONDS[queue])
        used[queue] += SECONDS[queue]
    return {queue: used[queue] / used.total() for queue in waiting}


def test_the_longest_period_need_not_be_due_but_another_must_be() -> None:
    shortest, short, long, longest = periods = [make_period(steps=steps) for steps in (1, 2, 3, 4)]

    assert find_next_periods(periods, [long, short]) == {Queue.LONGEST: longest, Queue.SHORTEST: short}
    assert find_next_periods([shortest, longest], []) == {}


def test_long_and_short_periods_get_equal_time_and_not_equal_turns() -> None:
    assert replay_in_turn(TimeShares(), PERIODS, seconds=1000) == pytest.approx(dict.fromkeys(PERIODS, 0.5), abs=0.02)


def test_flags_go_first_and_get_a_quarter_of_the_time() -> None:
    expected = {Queue.FLAG: 2 / 8, Queue.LONGEST: 3 / 8, Queue.SHORTEST: 3 / 8}

    assert TimeShares().choose(list(Queue)) is Queue.FLAG
    assert replay_in_turn(TimeShares(), list(Queue), seconds=1000) == pytest.approx(expected, abs=0.02)


@pytest.mark.parametrize("earlier", [(Queue.FLAG,), PERIODS], ids=["only flags", "only periods"])
def test_a_queue_without_work_gives_its_time_away_and_saves_none(earlier: Collection[Queue]) -> None:
    shares = TimeShares()

    assert sum(replay_in_turn(shares, earlier, seconds=1000).values()) == pytest.approx(1)
    assert replay_in_turn(shares, list(Queue), seconds=300)[Queue.FLAG] == pytest.approx(1 / 4, abs=0.06)


def test_short_periods_that_come_one_by_one_between_flags_still_get_half_of_the_periods_time() -> None:
    shares = TimeShares()
    turns: Counter[Queue] = Counter()
    for _ in range(42):
        replay_in_turn(shares, [Queue.FLAG], seconds=20)
        turns.update(queue for queue, share in replay_in_turn(shares, PERIODS, seconds=1).items() if share)

    assert turns == {Queue.LONGEST: 2, Queue.SHORTEST: 40}
