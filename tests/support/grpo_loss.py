"""Compares the loss, gradient and metrics of a GRPO step with those of TRL's `GRPOTrainer` on the same completions.

TRL gets the completions and each reward's scores. It computes their weighted sum, the advantages,
the masks and the loss with the same options.
"""

from __future__ import annotations

import math
import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from lab.bench.peft_loop import lora_config
from sentinel_market.engine.config.spec import SamplingSection, TrainSpec
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.episodes import MakeResponder
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.metrics import step_metrics
from sentinel_market.engine.steps.objectives.grpo import make_policy_batch
from sentinel_market.engine.steps.step import Update, run_passes
from sentinel_market.engine.values.completions import Completions, Prompts
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.rewards.responder import EnvironmentResponder


@dataclass(frozen=True)
class Comparison:
    """Both losses, and the L2 distance of the gradients relative to the norm of TRL's.

    `metrics` has each of our metrics with the value that TRL has logged under the same name.
    """

    loss: float
    trl_loss: float
    gradient_distance: float
    metrics: dict[str, tuple[float, float]]


def _make_trainer(
    model: Any, arguments: Any, *, sampling: SamplingSection, prompts: Prompts, completions: Completions
) -> Any:
    """Return a trainer that takes these completions of a single turn, with their scores."""
    from datasets import Dataset
    from trl.trainer.grpo_trainer import GRPOTrainer

    rollouts = {
        "prompt_ids": [row for row in prompts.rows() for _ in range(sampling.group_size)],
        "completion_ids": completions.rows(),
        "logprobs": None,
    }

    def make_reward(index: int, scores: list[float]) -> Any:
        def reward(**_: object) -> list[float | None]:
            return [None if math.isnan(score) else score for score in scores]

        reward.__name__ = str(index)
        return reward

    return GRPOTrainer(
        model,
        reward_funcs=[make_reward(*column) for column in enumerate(completions.scores.T.tolist())],
        args=arguments,
        train_dataset=Dataset.from_dict({"prompt": ["unused"] * len(prompts.tokens)}),
        processing_class=byte_tokenizer(),
        rollout_func=lambda *_: rollouts,
    )


def compare_with_trl(
    spec: TrainSpec,
    corpus: Corpus,
    folder: Path,
    *,
    make_trainer: Callable[..., Any] = _make_trainer,
    make_responder: MakeResponder = EnvironmentResponder,
    adapter_scale: float = 0.002,
) -> Comparison:
    """Compute the job's first step both ways. The adapters are random, so that all their matrices have a gradient."""
    from peft import get_peft_model
    from transformers import AutoModelForCausalLM

    config, model = training_config(spec), StageModel(spec.model)
    weights = model.initial_weights(0) + adapter_scale * torch.randn(
        model.size, generator=torch.Generator().manual_seed(0)
    )
    model.load_weights(weights)
    prompts = train_batch(spec, corpus, 0, 0).prompts
    assert prompts is not None
    completions = model.compute_completions(prompts, config, make_responder=make_responder)
    batch = make_policy_batch(prompts, completions, config)
    outputs = run_passes(model, weights, batch, config=config)
    loss = math.fsum(float(output.losses.double().sum()) for output in outputs if output.losses is not None)
    gradient = model.accumulated_gradient()
    model.compute_gradient(config)
    metrics = step_metrics(Update((), None, completions), config) | {"grad_norm": model.grad_norm}

    reference = get_peft_model(AutoModelForCausalLM.from_pretrained(folder, dtype="float32"), lora_config(spec.model))
    trl_gradient = torch.zeros_like(gradient)
    for item in model.specs:
        parameter = reference.base_model.model.get_parameter(item.name)
        parameter.data.copy_(item.view(weights))
        parameter.register_hook(partial(_add_to, item.view(trl_gradient)))
    trl_loss, logged = _run_trl(reference, spec, partial(make_trainer, prompts=prompts, completions=completions))
    distance = float((gradient - trl_gradient).norm() / trl_gradient.norm())
    pairs = {name: (value, logged[name]) for name, value in metrics.items()}
    return Comparison(loss / batch.num_targets, trl_loss, distance, pairs)


def _add_to(total: torch.Tensor, part: torch.Tensor) -> None:
    total.add_(part)


def _run_trl(model: Any, spec: TrainSpec, make_trainer: Callable[..., Any]) -> tuple[float, dict[str, float]]:
    """Run one step of `GRPOTrainer`, and return its loss and its log."""
    from trl.trainer.grpo_config import GRPOConfig

    sampling = spec.training.sampling
    assert sampling is not None
    with tempfile.TemporaryDirectory() as output, mock.patch.dict(os.environ, TRL_EXPERIMENTAL_SILENCE="1"):
        arguments = GRPOConfig(
            output_dir=output,
            max_steps=1,
            logging_steps=1,
            per_device_train_batch_size=spec.training.batch_size,
            num_generations=sampling.group_size,
            temperature=sampling.temperature,
            beta=spec.training.beta,
            reward_weights=[reward.weight for reward in sampling.rewards],
            max_completion_length=sampling.max_tokens,
            loss_type=spec.training.loss_type,
            scale_rewards=spec.training.scale_rewards,
            mask_truncated_completions=spec.training.mask_truncated_completions,
            use_cpu=True,
            bf16=False,
            gradient_checkpointing=False,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        trainer = make_trainer(model, arguments, sampling=sampling)
        for name, parameter in model.named_parameters():
            if ".ref." in name:  # TRL's reference is a copy of the adapter, and ours is the base model.
                parameter.data.zero_()
        trainer.eos_token_ids = list(sampling.stop_tokens)
        return float(trainer.train().training_loss), trainer.state.log_history[0]
