"""The metrics of a job's rounds, from those that each stage of each replica states, and the names of its updates."""

from dataclasses import replace

from sentinel_market.protocol.rounds import plan_round
from sentinel_market.submitter.following.records import RecordedRound, read_recorded_metrics
from sentinel_market.verification.unaudited import describe_updates
from tests.unit.protocol.support import JOB, first_leases, make_record, make_spec

_SPEC = make_spec(stages=2, replicas=3)
SPEC = replace(_SPEC, training=replace(_SPEC.training, local_steps=4))


def test_a_round_has_the_mean_of_its_merged_updates_at_its_last_step() -> None:
    roster = first_leases(*range(6))
    plan = plan_round(JOB, SPEC, make_record(roster, (4, 4, 0)), JOB)
    first, second, late = (replica.run for replica in plan.replicas)
    stated = {
        first: {0: {"grad_norm": 3.0, "loss": 99.0}, 1: {"grad_norm": 4.0, "loss": 1.0}},
        second: {1: {"grad_norm": 40.0, "loss": 2.0}},
        late: {1: {"loss": 99.0}},
    }
    round_ = RecordedRound(4, plan, make_record(roster, (8, 8, 0)))
    assert read_recorded_metrics(round_, stated) == {15: {"loss": 1.5, "grad_norm": 5.0}}


def test_a_replica_has_one_update_in_a_round() -> None:
    spec = replace(SPEC, parallelism=replace(SPEC.parallelism, replicas=1))
    roster = first_leases(0, 1)
    plan = plan_round(JOB, spec, make_record(roster, (4,)), JOB)
    (replica,) = plan.replicas
    round_ = RecordedRound(4, plan, make_record(roster, (8,)))

    assert read_recorded_metrics(round_, {replica.run: {1: {"loss": 1.0}}}) == {7: {"loss": 1.0}}
    assert read_recorded_metrics(round_, {replica.run: {0: {"grad_norm": 1.0}}}) == {}


def test_updates_are_numbered_in_the_order_of_their_first_batches() -> None:
    assert describe_updates([(0, 4), (2, 0), (0, 0)], SPEC) == "updates 1, 3, 13"
    assert describe_updates([(0, 4)], make_spec()) == "update 5"
    assert describe_updates([(0, 4 * index) for index in range(20)], SPEC).endswith("133 and others, 20 in all")
