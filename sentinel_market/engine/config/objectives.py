"""The registry of training objectives, with their hyperparameters and requirements.

To add an objective, add an entry to `OBJECTIVES`, and a module to `engine/steps/objectives/`. The options, the data
pipeline and the cost model all follow from the entry. The two parts are in separate modules because the
command line reads this table without importing torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal, TypeAlias


@dataclass(frozen=True, kw_only=True)
class Hyperparameter:
    """A number that a user may set for an objective, with its bounds."""

    default: float
    minimum: float
    maximum: float


@dataclass(frozen=True, kw_only=True)
class Objective:
    """The properties of a training objective.

    Attributes:
        title: The short display name.
        label: The name in a run's summary and model card. It may show hyperparameters, as in `{beta:g}`.
        purpose: A phrase that follows its name in `--help`.
        hyperparameters: Users set them with `--objective-arg`. The loss reads them from `config.objective_args`.
        uses_pairs: Each sequence is a preference pair and has one loss. Otherwise each target token has one loss.
        uses_reference_model: The loss needs the frozen initial model, which costs one more forward pass. A run
            with a `beta` of 0 does without it; see `spec.Hyperparameters.uses_reference_model`.
        uses_sampling: The data has prompts, and each step samples their completions. See `spec.SamplingSection`.
        learning_rate_divisor: The default learning rate is divided by this number.
    """

    title: str
    label: str
    purpose: str
    hyperparameters: Mapping[str, Hyperparameter] = field(default_factory=dict)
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
        hyperparameters={"beta": Hyperparameter(default=0.1, minimum=0.001, maximum=10)},
        uses_pairs=True,
        uses_reference_model=True,
        learning_rate_divisor=10,  # The documentation of TRL advises about 1e-5 for DPO with adapters.
    ),
    "grpo": Objective(
        title="GRPO",
        label="GRPO with beta {beta:g}",
        purpose="is reinforcement learning from graded completions",
        hyperparameters={"beta": Hyperparameter(default=0, minimum=0, maximum=10)},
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


def with_default_args(objective: str, args: Mapping[str, float]) -> dict[str, float]:
    """Return the given hyperparameters and the defaults of the others, sorted by name."""
    hyperparameters = OBJECTIVES[objective].hyperparameters if objective in OBJECTIVES else {}
    defaults = {name: hyperparameter.default for name, hyperparameter in hyperparameters.items()}
    return {name: float(value) for name, value in sorted({**defaults, **args}.items())}


def check_args(objective: str, args: Mapping[str, float]) -> list[str]:
    """Return a sentence for each hyperparameter that the objective does not have, or that is out of bounds."""
    known = OBJECTIVES[objective].hyperparameters
    problems = []
    for name, value in args.items():
        if name not in known:
            way_out = f"it has {', '.join(known)}" if known else "leave it out, or choose another --objective"
            problems.append(f"the objective {objective} has no hyperparameter {name!a:.40}; {way_out}")
        elif not known[name].minimum <= value <= known[name].maximum:
            problems.append(f"{name} is {value:g}; it must be from {known[name].minimum:g} to {known[name].maximum:g}")
    return problems
