"""Honest training on the rounds that a job has recorded, against which its result is compared."""

from collections.abc import Sequence
from itertools import pairwise

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.row_check import measure_gradient_rows
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.rounds import plan_round
from testbed.rounds import train_round


def train_on_records(
    spec: JobSpec,
    corpus: Corpus,
    records: Sequence[RoundRecord],
    stages: Sequence[Stage],
    *,
    start: Sequence[Checkpoint] = (),
    checks_loss: bool = True,
) -> list[Checkpoint]:
    """Return the state of each stage that honest workers reach with the rounds of these records."""
    config = training_config(spec)
    states = list(start) or [Checkpoint.initial(model, spec.seed) for model in stages]
    start_rows = measure_gradient_rows(stages, [state.weights for state in states], corpus.train, config=config)
    for parent, record in pairwise(records):
        plan = plan_round(record.job, spec, parent, record.parent)
        batches = []
        for replica in plan.replicas:
            stop = record.cursors[replica.replica]
            batches += [
                train_batch(spec, corpus, replica.replica, cursor, steps=stop - cursor, position=replica.position)
                for cursor in range(replica.cursor, stop, config.local_steps)
            ]
        if batches:
            trained = train_round(
                stages,
                states,
                batches,
                config=config,
                position=plan.recorded_steps,
                common_rows=corpus.train if checks_loss else None,
                start_rows=start_rows,
            )
            states = list(trained.checkpoints)
    return states


def build_stages(spec: JobSpec) -> list[StageModel]:
    num_stages, portable = spec.parallelism.stages, spec.compute_class.kind == "portable"
    return [StageModel(spec.model, stage, num_stages, portable=portable) for stage in range(num_stages)]
