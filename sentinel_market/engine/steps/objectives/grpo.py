"""Group relative policy optimization (GRPO): on-policy RL with advantages normalized within each prompt's group.

Source: Shao et al., "DeepSeekMath", https://arxiv.org/abs/2402.03300. The loss and its options are those of TRL's
`GRPOTrainer`. By default it is a mean over all sampled tokens of the step, with rewards scaled within each group.
Each batch gets one update, so the importance ratio is 1, and clipping never applies. `beta` weighs a KL penalty
towards the model at the start.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import stdev
from typing import Final

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection, RewardScale, TrainSpec
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences
from sentinel_market.engine.steps.episodes import MakeResponder
from sentinel_market.engine.steps.objectives.base import TrainingObjective
from sentinel_market.engine.steps.objectives.losses import (
    LanguageModel,
    compute_token_losses,
    cross_entropy,
    target_indices,
)
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Batch, Microbatch
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.completions import (
    GIVEN,
    Completions,
    Prompts,
    count_positions_left,
    join_parts,
    pad_rows,
    repeat_each,
    unpad_rows,
)
from sentinel_market.engine.values.gradient import MicrobatchOutput

QUALIFYING_INDEX: Final = -1
"""A batch with this `Prompts.index` masks no completion, so that it has a gradient even if all are truncated."""

# TRL adds this to the standard deviation of a group's rewards.
_EPSILON: Final = 1e-4


class Grpo(TrainingObjective):
    """The policy-gradient loss of each sampled token. Its value is the KL penalty minus the advantage."""

    def compute_losses(self, model: LanguageModel, microbatch: Microbatch, config: TrainingConfig) -> Tensor:
        assert config.sampling is not None
        assert microbatch.advantages is not None
        temperature = config.sampling.temperature

        def compute_log_probs(logits: Tensor, targets: Tensor) -> Tensor:
            return -cross_entropy(logits / temperature, targets)

        # The reference runs first, because activation checkpointing recomputes with the state of the last forward pass.
        reference_log_probs = None
        if config.uses_reference_model:
            with model.as_reference():
                reference_log_probs = compute_token_losses(model, microbatch, compute_log_probs)
        log_probs = compute_token_losses(model, microbatch, compute_log_probs)
        rows = target_indices(microbatch) // microbatch.targets.shape[1]
        advantages = microbatch.advantages.index_select(0, rows).to(model.device)
        # The importance ratio has the value 1, and the gradient of `log_probs`.
        ratio = (log_probs - log_probs.detach()).exp()
        if config.loss_type == "grpo":
            lengths = (microbatch.targets != IGNORED).sum(dim=1)
            ratio = ratio / lengths[rows].float().to(model.device)
        if reference_log_probs is None:
            return -advantages * ratio

        # This is the paper's estimator of the KL divergence (equation 4). Multiplying it by the ratio makes its
        # gradient unbiased, like TRL's default `use_bias_correction_kl` (https://arxiv.org/abs/2512.02556).
        difference = reference_log_probs - log_probs
        kl = difference.exp() - difference - 1
        assert config.beta is not None
        return (config.beta * kl - advantages) * ratio

    def find_data_problem(self, corpus: Corpus, spec: TrainSpec) -> str:
        assert spec.training.sampling is not None
        max_length = spec.model.seq_len - spec.training.sampling.max_tokens
        for part in (corpus.train, corpus.validation):
            is_packed = (part.tokens < 0).any()
            if is_packed or (part.targets[:, max_length:] != IGNORED).any():
                return f"is not prompts of at most {max_length} tokens"
        return ""

    def make_batch(
        self, corpus: Corpus, part: Sequences, rows: list[int], *, index: int, config: TrainingConfig
    ) -> Batch:
        prompts = Prompts(
            tokens=pad_rows([part.prompt(row) for row in rows]),
            reward_rows=[part.reward_rows[row] for row in rows] if part.reward_rows else (),
            vocabulary=corpus.vocabulary,
            index=index,
        )
        return Batch((), 0, prompts, reference_adapter=corpus.reference_adapter)

    def roll_out(
        self, model: Stage, batch: Batch, config: TrainingConfig, make_responder: MakeResponder
    ) -> tuple[Batch, Completions]:
        assert batch.prompts is not None
        completions = model.compute_completions(batch.prompts, config, make_responder=make_responder)
        return make_policy_batch(batch.prompts, completions, config), completions

    def require_valid_batch(self, section: ModelSection, batch: Batch, config: TrainingConfig) -> None:
        assert batch.prompts is not None
        batch.prompts.require_valid(section, config)

    def find_broken_rule(
        self,
        batch: Batch,
        *,
        outputs: Sequence[MicrobatchOutput],
        completions: Completions | None,
        gradient: QuantizedGradient | None,
        config: TrainingConfig,
    ) -> str | None:
        sampling = config.sampling
        assert sampling is not None
        assert completions is not None
        episodes = completions.episodes()
        for episode, positions_left in zip(episodes, count_positions_left(episodes, sampling), strict=True):
            if positions_left < 0:
                return "a wave samples more positions than the job allows"
            turns = episode[1::2]
            if any(token in sampling.stop_tokens for turn in turns for token in turn[:-1]):
                return "a completion goes on after a stop token"
            if len(join_parts(episode)) == sampling.max_tokens or not positions_left:
                turns.pop()  # The last turn may have been cut off.
            if any(turn[-1] not in sampling.stop_tokens for turn in turns):
                return "a completion ends without a stop token"
        assert batch.prompts is not None
        has_advantage = any(_unmasked_advantages(batch.prompts, completions, config).values())
        if config.uses_reference_model and not has_advantage:
            return None  # The KL penalty has a gradient unless the model equals its reference. Only an audit can tell.
        if gradient is not None and gradient.is_zero() == has_advantage:
            return "the gradient must be zero exactly if no completion in the loss has an advantage"
        return None


def compute_advantages(rewards: Sequence[float | None], group_size: int, scale: RewardScale = "group") -> list[float]:
    """Return each reward's scaled distance from the mean of its group, with the same bits on every machine.

    As in TRL, a completion without a reward does not count in its group, and has the advantage 0.
    """
    all_scored = [reward for reward in rewards if reward is not None]
    batch_scale = stdev(all_scored) + _EPSILON if scale == "batch" and len(all_scored) > 1 else 1
    advantages = []
    for start in range(0, len(rewards), group_size):
        group = rewards[start : start + group_size]
        scored = [reward for reward in group if reward is not None]
        count = len(scored)
        total = math.fsum(scored)
        # These are `count` times the distances from the mean. Without a division, equal rewards give exactly 0.
        distances = [0.0 if reward is None else count * reward - total for reward in group]
        sum_of_squares = math.fsum(distance * distance for distance in distances)
        deviation = math.sqrt(sum_of_squares / max(1, count - 1))
        # The divisor has the factor `count` too, so that factor cancels.
        if scale == "group":
            divisor = deviation + _EPSILON * max(1, count)
        else:
            divisor = batch_scale * max(1, count)
        advantages += [distance / divisor for distance in distances]
    return advantages


def _unmasked_advantages(prompts: Prompts, completions: Completions, config: TrainingConfig) -> dict[int, float]:
    """Return the advantages of the completions in the loss, by row. As in TRL, a masked reward counts in its group."""
    sampling = config.sampling
    assert sampling is not None
    advantages = compute_advantages(completions.rewards(sampling), sampling.group_size, config.scale_rewards)
    keeps_all = not config.mask_truncated_completions or prompts.index == QUALIFYING_INDEX
    unmasked = {}
    for row, tokens in enumerate(completions.rows()):
        if keeps_all or tokens[-1] in sampling.stop_tokens:
            unmasked[row] = advantages[row]
    return unmasked


def make_policy_batch(prompts: Prompts, completions: Completions, config: TrainingConfig) -> Batch:
    """Return the microbatches of prompts with their completions. Those that can have no gradient are left out."""
    assert config.sampling is not None
    group_size = config.sampling.group_size
    prompt_ids = repeat_each(prompts.rows(), group_size)
    completion_ids = completions.rows()
    target_ids = unpad_rows(completions.tokens.masked_fill(completions.probabilities == GIVEN, IGNORED))
    advantages = _unmasked_advantages(prompts, completions, config)
    learned = [row for row, advantage in advantages.items() if advantage or config.uses_reference_model]
    microbatches = []
    for start in range(0, len(learned), config.microbatch_size):
        rows = learned[start : start + config.microbatch_size]
        # Each position predicts the next token, so the first target is at the last token of the prompt.
        tokens = pad_rows([prompt_ids[row] + completion_ids[row][:-1] for row in rows], 0)
        targets = pad_rows([[IGNORED] * (len(prompt_ids[row]) - 1) + target_ids[row] for row in rows], IGNORED)
        row_advantages = torch.tensor([advantages[row] for row in rows])
        microbatches.append(Microbatch(tokens.long(), targets.long(), advantages=row_advantages))
    denominators = {
        "dapo": int(completions.lengths()[list(advantages)].sum()),
        "grpo": len(completions.tokens),
        "dr_grpo": completions.tokens.numel(),
    }
    return Batch(tuple(microbatches), denominators[config.loss_type])


def compute_greedy_rewards(
    model: Stage, prompts: Prompts, config: TrainingConfig, make_responder: MakeResponder
) -> Tensor:
    """Return the rewards of greedy decoding with the model's loaded weights: fp64, shape [n], without skipped ones."""
    assert config.sampling is not None
    num_prompts = len(prompts.tokens)
    rewards = []
    for start in range(0, num_prompts, config.batch_size):
        rows = slice(start, start + config.batch_size)
        reward_rows = prompts.reward_rows[rows]
        part = replace(prompts, tokens=prompts.tokens[rows], reward_rows=reward_rows, seeds=prompts.seeds[rows])
        completions = model.compute_completions(part, config, make_responder=make_responder, greedy=True)
        rewards += completions.rewards(config.sampling)
    return torch.tensor([reward for reward in rewards if reward is not None], dtype=torch.float64)
