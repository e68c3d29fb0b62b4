"""What every objective must do. A new entry of `OBJECTIVES` is tested here without further code."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from lab.harness.pipeline import Lie, compute_claims
from sentinel_market.config.job import ModelSection
from sentinel_market.config.objectives import OBJECTIVES
from sentinel_market.training.batches import load_batch
from sentinel_market.training.checkpoint import Checkpoint
from sentinel_market.training.job import training_config
from sentinel_market.training.model import StageModel
from sentinel_market.training.objectives import LOSSES
from sentinel_market.training.step import evaluate, train_step
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.rules import find_broken_rule
from tests.support.models import chats, make_job_spec, pairs


def test_every_objective_has_a_loss_function() -> None:
    assert LOSSES.keys() == OBJECTIVES.keys()


@pytest.mark.parametrize("objective", OBJECTIVES)
def test_an_objective_lowers_its_loss_and_can_be_audited(lora: ModelSection, objective: str) -> None:
    corpus = pairs() if OBJECTIVES[objective].uses_pairs else chats()
    spec = make_job_spec(replace(lora, seq_len=corpus.seq_len), objective=objective, batch_size=4).checked()
    assert spec.training.describe_objective()
    config = training_config(spec)
    model = StageModel(spec.model)
    batch = load_batch(corpus.train, 0, config)

    state = Checkpoint.initial(model, seed=0)
    loss_before = evaluate([model], [state.weights], batch, config=config).loss
    for position in range(3):
        state, _ = train_step(model, state, batch, config=config, position=position)
    assert evaluate([model], [state.weights], batch, config=config).loss < loss_before

    (honest,) = compute_claims([model], [state], batch, config=config)
    (lazy,) = compute_claims([model], [state], batch, config=config, lies=[Lie(0, "gradient", torch.zeros_like)])
    assert find_broken_rule(model, honest, config) is None
    assert audit_claim(model, honest, config).passed
    assert not audit_claim(model, lazy, config).passed
