"""What every objective must do. A new entry of `OBJECTIVES` is tested here without further code."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from sentinel_market.engine.config.objectives import OBJECTIVES
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import read_corpus, train_batch
from sentinel_market.engine.steps.objectives import TRAINING_OBJECTIVES
from sentinel_market.engine.steps.step import compute_update, evaluate
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.rules import find_broken_rule
from testbed.models import chats, make_job_spec, pairs, with_corpus
from testbed.pipeline import train_step
from testbed.prompts import DIGITS_SAMPLING, digits_corpus


def test_every_objective_has_its_code() -> None:
    assert TRAINING_OBJECTIVES.keys() == OBJECTIVES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("objective", OBJECTIVES)
def test_an_objective_learns_and_can_be_audited(lora: ModelSection, objective: str) -> None:
    if OBJECTIVES[objective].uses_sampling:
        corpus, sampling, batch_size, steps = digits_corpus(), DIGITS_SAMPLING, 64, 20
    else:
        corpus, sampling, batch_size, steps = pairs() if OBJECTIVES[objective].uses_pairs else chats(), None, 4, 3
    section = replace(lora, seq_len=corpus.seq_len)
    spec = make_job_spec(section, objective=objective, sampling=sampling, batch_size=batch_size, microbatch_size=64)
    spec = with_corpus(spec, corpus).checked()
    assert spec.training.describe_objective()
    config = training_config(spec)
    model = StageModel(spec.model)
    batch = train_batch(spec, read_corpus(spec, corpus.to_bytes()).with_reward_data(corpus.reward_data), 0, 0)

    state = Checkpoint.initial(model, seed=0)
    before = evaluate([model], [state.weights], batch, config=config, make_responder=EnvironmentResponder)
    for position in range(steps):
        state, _ = train_step(model, state, batch, config=config, position=position)
    after = evaluate([model], [state.weights], batch, config=config, make_responder=EnvironmentResponder)
    assert after.loss < before.loss if sampling is None else after.reward > before.reward

    honest = StepClaim(
        state.weights,
        batch,
        compute_update(model, state.weights, batch, config=config, make_responder=EnvironmentResponder),
    )
    no_gradient = quantize_gradient(torch.zeros(model.size), config.bits)
    lazy = replace(honest, update=replace(honest.update, gradient=no_gradient))
    assert find_broken_rule(model, honest, config) is None
    assert audit_claim(model, honest, config).passed
    assert not audit_claim(model, lazy, config).passed
