"""The implementation of each objective in `config.objectives.OBJECTIVES`. Start at `base.TrainingObjective`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from sentinel_market.train.config.objectives import ObjectiveName
from sentinel_market.train.engine.objectives.base import TrainingObjective
from sentinel_market.train.engine.objectives.dpo import Dpo
from sentinel_market.train.engine.objectives.grpo import Grpo
from sentinel_market.train.engine.objectives.sft import Sft

TRAINING_OBJECTIVES: Final[Mapping[ObjectiveName, TrainingObjective]] = {
    "sft": Sft(),
    "dpo": Dpo(),
    "grpo": Grpo(),
}
