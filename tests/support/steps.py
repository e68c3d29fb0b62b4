"""A whole step of a tiny job on any device, built as a job's process builds it."""

from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus, token_ids
from sentinel_market.engine.models.families import get_family
from sentinel_market.engine.models.initialization import seeded_normals
from sentinel_market.engine.stages.checks import require_trainable_spec
from sentinel_market.engine.steps.inputs import step_batch, validation_batch
from sentinel_market.engine.steps.round import LocalUpdate
from sentinel_market.engine.steps.step import evaluate, run_all_stages
from sentinel_market.engine.values.gradient import present_tensors
from sentinel_market.estimates import memory
from sentinel_market.estimates.placement import make_stage
from sentinel_market.protocol.job import JobSpec
from testbed.models import chats, make_job_spec, with_corpus


@dataclass(frozen=True, kw_only=True)
class TinyJob:
    """A job with its data, and the way in which a machine holds its layers.

    Attributes:
        layers: `resident`, `checkpointed` or `streamed`.
    """

    spec: JobSpec
    corpus: Corpus
    layers: str

    def run_step(self, device: str) -> dict[str, Tensor]:
        """Take one step. Return the last stage's outputs, and the gradient and the update of all stages, by name."""
        spec, config = self.spec, training_config(self.spec)
        group = 2 if self.layers == "streamed" else memory.RESIDENT
        with patch.object(memory, "needs_activation_checkpointing", return_value=self.layers == "checkpointed"):
            stages = [make_stage(spec, stage, device, group=group) for stage in range(spec.parallelism.stages)]
        # The noise moves the adapters away from zero, where half of their gradients vanish.
        weights = [model.initial_weights(spec.seed) + _noise("weights", model.size) for model in stages]
        updates = [LocalUpdate(model, own, config) for model, own in zip(stages, weights, strict=True)]
        outputs = run_all_stages(stages, step_batch(spec, self.corpus, 0), config)
        results = {"gradient": torch.cat([model.accumulated_gradient() for model in stages])}
        for update in updates:
            update.apply_step(config.learning_rate, outputs)
        results["update"] = torch.cat([update.finish().gradient.dequantize() for update in updates])
        for index, output in enumerate(outputs):
            results |= {f"{name} {index}": tensor for name, tensor in present_tensors(output).items()}
        if spec.training.eval_sequences:
            metrics = evaluate(stages, weights, validation_batch(spec, self.corpus), config=config)
            results["validation loss"] = torch.tensor(metrics.loss, dtype=torch.float64)
        return results


def make_tiny_job(model: ModelSection, *, portable: bool, layers: str = "resident", **settings: Any) -> TinyJob:
    """Return a job of one microbatch with an unquantized update. `settings` are those of `make_job_spec`.

    Raises:
        ConfigError: The quote would refuse the job.
    """
    settings = {"batch_size": 2, "microbatch_size": 2, "bits": 32, "eval_sequences": 0} | settings
    corpus = chats()
    if get_family(model).is_recurrent:  # Its rows are not packed.
        corpus.train.tokens.copy_(token_ids(corpus.train.tokens))
    spec = with_corpus(make_job_spec(replace(model, seq_len=corpus.seq_len), **settings), corpus)
    spec = replace(spec, compute_class=portable_class()) if portable else spec
    spec.train_spec.checked()  # Only a local run may have 32 bits.
    require_trainable_spec(spec)
    return TinyJob(spec=spec, corpus=corpus, layers=layers)


def find_differences(expected: dict[str, Tensor], found: dict[str, Tensor]) -> list[str]:
    """Return the names of the tensors whose bits differ. Unlike `torch.equal`, this tells -0 from 0."""
    assert expected.keys() == found.keys()
    return [name for name in expected if _to_bytes(expected[name]) != _to_bytes(found[name])]


def _to_bytes(tensor: Tensor) -> bytes:
    return tensor.flatten().contiguous().view(torch.uint8).numpy().tobytes()


def _noise(name: str, size: int) -> Tensor:
    return torch.from_numpy(seeded_normals(0, name, size)).float() / 32
