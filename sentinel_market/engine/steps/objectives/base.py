"""The interface of an objective. Its default methods suit an objective that learns from fixed sequences."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.steps.episodes import MakeResponder
from sentinel_market.engine.steps.objectives.losses import LanguageModel
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Batch, Microbatch, make_batch
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.completions import Completions
from sentinel_market.engine.values.gradient import MicrobatchOutput, drop_rewards


class TrainingObjective(ABC):
    """The batches, the loss and the validity rules of an entry of `config.objectives.OBJECTIVES`.

    A replay calls the same methods, so none may use a global random generator or keep any state.
    """

    @abstractmethod
    def compute_losses(self, model: LanguageModel, microbatch: Microbatch, config: TrainingConfig) -> Tensor:
        """Run the last stage, and return the loss of each target: fp32, shape [n], on the model's device.

        `batches.count_targets` gives n. The step minimizes the mean of all its losses.
        An objective on pairs adds two columns of rewards without a gradient; see `MicrobatchOutput.losses`.
        """

    def find_data_problem(self, corpus: Corpus, spec: TrainSpec) -> str:
        """Return the problem if a well-formed corpus does not suit the objective, as in "is not ...", or else ""."""
        return ""

    def make_batch(
        self, corpus: Corpus, part: Sequences, rows: list[int], *, index: int, config: TrainingConfig
    ) -> Batch:
        """Return the batch of these rows of a part of the corpus. `index` is its place in the run's order."""
        return make_batch(part, rows, config.microbatch_size, objective=config.objective)

    def roll_out(
        self, model: Stage, batch: Batch, config: TrainingConfig, make_responder: MakeResponder
    ) -> tuple[Batch, Completions | None]:
        """Return the batch whose passes the step runs, and the completions that were sampled for it, if any."""
        return batch, None

    def require_valid_batch(self, section: ModelSection, batch: Batch, config: TrainingConfig) -> None:
        """Raise MalformedError unless a batch of well-formed microbatches suits this objective."""
        return

    def find_broken_rule(
        self,
        batch: Batch,
        *,
        outputs: Sequence[MicrobatchOutput],
        completions: Completions | None,
        gradient: QuantizedGradient | None,
        config: TrainingConfig,
    ) -> str | None:
        """Return the first invariant that a well-formed update violates, or None. It runs no model."""
        for output in outputs:
            if output.losses is not None and drop_rewards(output.losses).min() < 0:
                return "a loss is negative"
        return None
