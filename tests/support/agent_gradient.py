"""Compares the gradient of episodes with tools, with a KL penalty, with that of TRL's `GRPOTrainer`.

TRL gets only the sampled turns. It renders the prompts, parses the calls, runs its own instances of the environment,
encodes the replies, masks them and computes the rewards. The control gives our replies a loss.
"""

from __future__ import annotations

import json
import random
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.values.completions import Completions, Prompts, join_parts, repeat_each
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.responder import EnvironmentResponder
from testbed.agents import Guess, agent_tokenizer, guess_corpus, guess_settings, load_agent
from testbed.models import make_job_spec, with_corpus
from tests.support.grpo_loss import Comparison, compare_with_trl


class _SeededGuess(Guess):
    def reset(self, noise: int = 0, **columns: Any) -> str:
        random.seed(columns["seed"])  # TRL has no seed for each group.
        return super().reset(noise)


def compare_episodes(folder: Path, beta: float = 0.5) -> Comparison:
    """Compare one step of 32 episodes of up to three turns. The tiny model is written to the folder."""
    corpus = guess_corpus(noise=0)
    settings = guess_settings(temperature=0.9) | {"batch_size": 32, "microbatch_size": 5}
    spec = with_corpus(make_job_spec(load_agent(folder), beta=beta, **settings), corpus)
    make_responder = partial(EnvironmentResponder, environment=load_environment(Guess))
    return compare_with_trl(
        spec, corpus, folder, make_trainer=_make_trainer, make_responder=make_responder, adapter_scale=0.05
    )


def _make_trainer(
    model: Any, arguments: Any, *, sampling: SamplingSection, prompts: Prompts, completions: Completions
) -> Any:
    from datasets import Dataset
    from trl.chat_template_utils import qwen3_template
    from trl.trainer.grpo_trainer import GRPOTrainer

    episodes = completions.episodes()
    prompt_ids = repeat_each(prompts.rows(), sampling.group_size)
    turn_indices = count(1, 2)

    def generate(contexts: list[list[int]], *_: object, **__: object) -> tuple[list[list[int]], None, None]:
        """Return our next turn of each episode, if TRL has built the same tokens before it."""
        index = next(turn_indices)
        rows = [row for row, episode in enumerate(episodes) if len(episode) > index]
        turns = []
        for context in contexts:
            is_same = rows and context == prompt_ids[rows[0]] + join_parts(episodes[rows[0]][:index])
            # TRL also asks for a turn after a reply that has used up the budget.
            turns.append(episodes[rows.pop(0)][index] if is_same else [])
        assert not rows, f"TRL has other tokens before part {index} of the episodes {rows}"
        return turns, None, None

    tokenizer = agent_tokenizer()
    template = json.loads(json.dumps(qwen3_template).replace("im_end", "end"))
    tokenizer.response_template = template | {"start_anchor": "<|assistant|>"}
    rows = [RewardRow.from_bytes(data) for data in prompts.reward_rows]
    arguments.reward_weights = None
    arguments.shuffle_dataset = False
    arguments.max_tool_calling_iterations = sampling.max_tool_calling_iterations
    arguments.max_completion_length = sampling.max_tokens - len(episodes[0][0])  # TRL counts the opening as prompt.
    environment: Any = _SeededGuess
    trainer: Any = GRPOTrainer(
        model,
        args=arguments,
        train_dataset=Dataset.from_dict({"prompt": [row.prompt for row in rows], "seed": list(prompts.seeds)}),
        processing_class=tokenizer,
        environment_factory=environment,
    )
    trainer._generate_single_turn = generate
    trainer.reward_func_names = ["0"]
    return trainer
