"""The implementation of each objective in `config.objectives.OBJECTIVES`. Start at `base.TrainingObjective`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from sentinel_market.engine.config.objectives import ObjectiveName
from sentinel_market.engine.steps.objectives.base import TrainingObjective
from sentinel_market.engine.steps.objectives.dpo import Dpo
from sentinel_market.engine.steps.objectives.grpo import Grpo
from sentinel_market.engine.steps.objectives.sft import Sft

TRAINING_OBJECTIVES: Final[Mapping[ObjectiveName, TrainingObjective]] = {
    "sft": Sft(),
    "dpo": Dpo(),
    "grpo": Grpo(),
}
