"""No job that a verifier accepts may cost an honest worker its deposit, however odd its settings and its start.

And no such job may end as damaged if it learns.
"""

import itertools
import math
from collections import Counter
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.row_check import has_lost_rows, measure_gradient_rows
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.engine.values.batches import make_batch
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.messages import DivergedMessage, RoundMessage
from sentinel_market.utils.errors import MalformedError
from testbed.honest import train_on_records
from testbed.models import load_test_model, write_model
from testbed.scripted_job import ROUNDS, ScriptedJob

NUM_PARTS, JOBS_PER_PART = 10, 30
NUM_ROUNDS = 3
"""So many rounds can damage a job."""
SHAPES: list[dict[str, Any]] = [
    *({"replicas": replicas, "stages": stages, "local_steps": 1} for replicas in (1, 2) for stages in (1, 2)),
    *({"replicas": 2, "local_steps": steps, "optimizer": name} for steps in (2, 3) for name in ("adamw", "muon")),
]
SETTINGS: dict[str, list[Any]] = {
    "learning_rate": [1e-9, 0.003, 0.2, 1.0, 10.0],
    "weight_decay": [0.0, 0.1, 1.0, 10.0],
    "schedule": ["cosine", "constant", "wsd"],
    "warmup_steps": [0, 2],
    "beta1": [0.0, 0.9, 0.999999],
    "beta2": [0.0, 0.95, 0.9999999],
    "eps": [1e-10, 1e-8, 0.1],
    "max_grad_norm": [1e-40, 1e-25, 1.0, 1e9],
    "bits": [2, 4, 8],
    "precision": ["fp32", "fp32", "bf16"],
    "batch_size": [1, 2],
    "microbatch_size": [1, 2],
    "eval_sequences": [0, 1],
    "audit": ["sample", "sample", "all"],
    "num_audits": [0, 3],
}
MAGNITUDES = [0.0, 1e-44, 1e-38, 1e-25, 1e-10, 1.0, 1e4, 1e10, 1e19, 1e30, 3e38]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> list[ModelSection]:
    """Adapters and whole models, with tied and with separate embeddings."""
    tied, untied = (
        write_model(tmp_path_factory.mktemp("model"), family, changes={"num_hidden_layers": 2})
        for family in ("llama-3.2", "qwen2.5")
    )
    whole = [load_test_model(folder, method="full") for folder in (tied, untied)]
    return [load_test_model(tied), load_test_model(untied), *whole]


def disturb(random: Random, layout: StageLayout, vector: Tensor) -> None:
    """Give one element, one row, one parameter or all parameters an extreme size, or put a number into the padding."""
    magnitude, spec = random.choice(MAGNITUDES), random.choice([layout.specs[0], random.choice(layout.specs)])
    parts = {
        "element": [spec.view(vector).view(-1)[-1:]],
        "row": [spec.view(vector)[-1:]],  # No batch has the last token, so its embedding can be huge without harm.
        "parameter": [spec.view(vector)],
        "all": [other.view(vector) for other in layout.specs],
        "padding": [vector[other.offset + other.size : other.offset + other.padded_size][:1] for other in layout.specs],
    }
    for part in parts[random.choice(["element", "row", "row", "parameter", "all", "padding"])]:
        part.uniform_(-1, 1).mul_(magnitude)


def make_start(random: Random, layout: StageLayout) -> Checkpoint:
    state = replace(Checkpoint.initial(layout, 0), step=random.choice([0, 1, 2**40 - 100]))
    if random.random() < 0.25:  # The checkpoint of a local run without rounds has a second moment.
        state = replace(state, second_moment=torch.zeros_like(state.weights))
    for vector in (state.weights, state.first_moment, state.second_moment):
        if len(vector) and random.random() < 0.5:
            disturb(random, layout, vector)
    state.second_moment.abs_()
    return state


def post_unusual_job(random: Random, models: list[ModelSection], directory: Path) -> ScriptedJob:
    settings = random.choice(SHAPES) | {name: random.choice(values) for name, values in SETTINGS.items()}
    stages, local_steps = settings.get("stages", 1), settings["local_steps"]
    model = random.choice(models[1:])
    if stages > 1:
        settings["activation_bits"] = random.choice([None, 8, 4])
    elif local_steps == 1 and random.random() < 0.3:
        model = models[0]
    if local_steps > 1 and random.random() < 0.25:
        settings["bits"] = 1
    layouts = [StageLayout(model, stage, stages, get_parameter_specs(model, stage, stages)) for stage in range(stages)]
    return ScriptedJob(
        model,
        directory,
        steps=NUM_ROUNDS * settings.get("replicas", 1) * local_steps,
        rounds=replace(ROUNDS, seconds=1),
        start_states=[make_start(random, layout) for layout in layouts],
        **settings,
    )


def train_honestly(random: Random, job: ScriptedJob) -> None:
    """Train for `NUM_ROUNDS` rounds, or until the job ends or drops a worker. Workers stop after any local step."""
    for _ in range(NUM_ROUNDS):
        num_records = len(job.records)
        for replica in job.snapshot.plan.replicas:
            if len(replica.members) > 1:
                job.begin_pipeline(replica.replica).play()
            else:
                job.train(random.randint(1, replica.steps), replica=replica.replica, settle=False)
        job.settle()
        assert len(job.records) > num_records or job.wait_for_record(limit=10)
        assert job.findings == []
        # A stage that cannot apply its step loses its slot if its neighbours deliver, but keeps its deposit.
        assert job.dropped <= {message.worker for message in job.messages(DivergedMessage)}
        assert not any(job.chain.get_lease(job.id, worker).burnt for worker in job.dropped)
        if job.records[-1].last or job.dropped:
            break
    job.wait(10)  # The pay periods are replayed after their records.
    assert job.findings == []


def is_damaged(job: ScriptedJob) -> bool:
    causes = [message.failure.cause for message in job.messages(RoundMessage) if message.failure]
    return job.snapshot.job.payroll.damaged or Cause.DAMAGED in causes


def has_learned(job: ScriptedJob, start: list[Checkpoint]) -> bool:
    """Return whether the job's steps, with none left out, end below the first loss and that of a uniform guess.

    Weights that fail the row check have not learned, whatever their loss is.
    The recorded weights don't tell: at a ruinous rate, the few steps that pass the loss check may still help.
    """
    if job.spec.training.learning_rate * job.spec.training.weight_decay >= 1:
        return False  # Such a decay erases the matrices, which can lower the loss of random weights.
    stages, config = job.build_stages(), training_config(job.spec)
    batch = make_batch(job.corpus.train, list(range(64)), 64)
    losses = []
    try:
        end = train_on_records(job.spec, job.corpus, job.records, stages, start=start, checks_loss=False)
        for states in (start, end):
            weights = [state.weights for state in states]
            losses.append(evaluate(stages, weights, batch, config=config).loss)
    except NonFiniteError:
        return False
    before, after = losses
    start_rows, end_rows = (
        measure_gradient_rows(stages, [state.weights for state in states], job.corpus.train, config=config)
        for states in (start, end)
    )
    return not has_lost_rows(end_rows, start_rows) and after < min(before, math.log(job.spec.model.vocab_size)) - 0.02


@pytest.mark.soak
@pytest.mark.parametrize("part", range(NUM_PARTS))
def test_no_honest_worker_is_fined_in_an_unusual_job(models: list[ModelSection], tmp_path: Path, part: int) -> None:
    outcomes: Counter[str] = Counter()
    for seed in itertools.count(1000 * part):
        if outcomes.total() - outcomes["refused"] == JOBS_PER_PART:
            break
        random = Random(seed)
        torch.manual_seed(seed)
        job = post_unusual_job(random, models, tmp_path / str(seed))
        try:
            job.start()
        except MalformedError:
            outcomes["refused"] += 1
            continue
        try:
            start = job.rebuild()
            train_honestly(random, job)
            assert not (is_damaged(job) and has_learned(job, start))
        except Exception as error:
            error.add_note(f"Seed {seed}: {job.spec.training}")
            raise
        if is_damaged(job):
            outcomes["damaged"] += 1
        else:
            outcomes[job.failure if job.last_round.failure else "trained"] += 1

    print(dict(outcomes))  # noqa: T201
    assert outcomes["trained"] > JOBS_PER_PART / 3
