"""The registry of training objectives, with their requirements.

To add an objective, add an entry to `OBJECTIVES`, and a module to `engine/steps/objectives/`. The options, the data
pipeline and the cost model all follow from the entry. The two parts are in separate modules because the
command line reads this table without importing torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, TypeAlias


@dataclass(frozen=True, kw_only=True)
class BetaRange:
    """The default and the bounds of an objective's `beta`."""

    default: float
    minimum: float
    maximum: float


@dataclass(frozen=True, kw_only=True)
class Objective:
    """The properties of a training objective.

    Attributes:
        title: The short display name.
        label: The name in a run's summary and model card. It may contain `{beta:g}`.
        purpose: A phrase that follows its name in `--help`.
        beta: The values of `--beta`, or None if the loss has no beta.
        uses_pairs: Each sequence is a preference pair and has one loss. Otherwise each target token has one loss.
        uses_reference_model: The loss needs the frozen initial model, which costs one more forward pass. A run
            with a `beta` of 0 does without it; see `spec.Hyperparameters.uses_reference_model`.
        uses_sampling: The data has prompts, and each step samples their completions. See `spec.SamplingSection`.
        learning_rate_divisor: The default learning rate is divided by this number.
    """

    title: str
    label: str
    purpose: str
    beta: BetaRange | None = None
    uses_pairs: bool = False
    uses_reference_model: bool = False
    uses_sampling: bool = False
    learning_rate_divisor: int = 1

    @property
    def needs_whole_model(self) -> bool:
        """Whether it needs pretrained weights, LoRA and a single pipeline stage."""
        return self.uses_reference_model or self.uses_sampling


DEFAULT_OBJECTIVE: Final = "sft"
OBJECTIVES: Final[Mapping[str, Objective]] = {
    "sft": Objective(
        title="SFT",
        label="SFT",
        purpose="is supervised fine-tuning",
    ),
    "dpo": Objective(
        title="DPO",
        label="DPO with beta {beta:g}",
        purpose="trains on preference pairs",
        beta=BetaRange(default=0.1, minimum=0.001, maximum=10),
        uses_pairs=True,
        uses_reference_model=True,
        learning_rate_divisor=10,  # The documentation of TRL advises about 1e-5 for DPO with adapters.
    ),
    "grpo": Objective(
        title="GRPO",
        label="GRPO with beta {beta:g}",
        purpose="is reinforcement learning from graded completions",
        beta=BetaRange(default=0, minimum=0, maximum=10),
        uses_reference_model=True,
        uses_sampling=True,
        learning_rate_divisor=10,  # At SFT's rate the model degenerates. `lab.bench.safe_defaults` measures this.
    ),
}

# pydantic accepts exactly the keys of the table. A type checker cannot evaluate that, so it sees a string.
if TYPE_CHECKING:
    ObjectiveName: TypeAlias = str
else:
    ObjectiveName = Literal[*OBJECTIVES]


def resolve_beta(objective: str, beta: float | None) -> float | None:
    """Return the given beta, or else the objective's default. That is None if the objective has no beta."""
    if beta is not None:
        return float(beta)
    if objective not in OBJECTIVES:  # `TrainSpec.checked` reports the unknown name.
        return None
    allowed = OBJECTIVES[objective].beta
    return None if allowed is None else float(allowed.default)


def check_beta(objective: str, beta: float | None) -> list[str]:
    """Return a list with one sentence if the objective cannot take this beta, and otherwise an empty list."""
    if beta is None:
        return []
    allowed = OBJECTIVES[objective].beta
    if allowed is None:
        return [f"beta is {beta:g}, but the objective {objective} has none; remove it, or choose another --objective"]
    if not allowed.minimum <= beta <= allowed.maximum:
        return [f"beta is {beta:g}; it must be from {allowed.minimum:g} to {allowed.maximum:g}"]
    return []
