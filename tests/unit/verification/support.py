"""A job whose qualifying steps the tests of verification sign, change and replay."""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.qualifying import compute_qualifying_claim
from testbed.models import chats, make_job_spec, with_corpus


class Job:
    """A job file with the stages of its model."""

    def __init__(self, section: ModelSection, num_stages: int = 1, **settings: Any) -> None:
        self.corpus = chats()
        settings = {"stages": num_stages, "local_steps": 2, "batch_size": 4, "microbatch_size": 2} | settings
        self.spec = with_corpus(make_job_spec(section, **settings), self.corpus)
        self.config = training_config(self.spec)
        self.stages = [StageModel(self.spec.model, stage, num_stages) for stage in range(num_stages)]

    def claim(self, stage: int = 0) -> StepClaim:
        """Return a stage's true qualifying step."""
        return compute_qualifying_claim(self.stages[stage], self.spec, self.corpus)


def flip_lowest_bit(tensor: Tensor) -> Tensor:
    flipped = tensor.contiguous().clone()
    flipped.view(-1).view(torch.uint8)[-1 if tensor.dtype == torch.uint8 else 0] ^= 1
    return flipped


def falsify(claim: StepClaim, name: str = "codes") -> StepClaim:
    """Return a claim with one wrong bit in its `step_losses`, or in the `codes` or `scales` of its pseudo-gradient."""
    update = claim.update
    if name == "step_losses":
        return replace(claim, update=replace(update, step_losses=flip_lowest_bit(update.step_losses)))
    gradient = replace(update.gradient, **{name: flip_lowest_bit(getattr(update.gradient, name))})
    return replace(claim, update=replace(update, gradient=gradient))
