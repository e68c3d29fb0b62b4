"""A tiny model that calls tools, and a game for it. Each call is one token of `agent_tokenizer`."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from safetensors.torch import load_file, save_file
from transformers import PreTrainedTokenizerFast

from sentinel_market.engine.config.spec import ModelSection, SamplingSection
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.sequences import Corpus, pack_prompts
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.train.rewards.environments import load_environment
from testbed.models import load_test_model, write_model
from testbed.tool_templates import TOOL_FORMAT, tool_tokenizer, write_call

SEQ_LEN = 48
STOP = 256
CALLS = range(260, 263)


class Guess:
    def reset(self, noise: int = 0, **columns: object) -> str:
        self.secret = random.randrange(3)
        self.noise = noise
        self.points = 0.0
        return str(random.randrange(100, 1000))

    def guess(self, number: int) -> str:
        """Guess the number.

        Args:
            number: From 0 to 2.
        """
        self.points += 1 if number == self.secret else -0.25
        return ("=" if number == self.secret else "no") + str(random.randint(0, self.noise))

    def get_reward(self) -> float:
        return self.points


def agent_tokenizer() -> PreTrainedTokenizerFast:
    return tool_tokenizer(*(write_call("guess", number=number) for number in range(len(CALLS))))


def write_agent(folder: Path) -> Path:
    """Write a model with its tokenizer. Nearly each token that it samples is a call of `guess`, or ends its turn."""
    path = write_model(folder) / "model.safetensors"
    tensors = load_file(path)
    # The first feature of every activation is large, so the first column of the tied head acts as a bias.
    bias = tensors["model.embed_tokens.weight"][:, 0]
    bias.fill_(8)
    bias[list(CALLS)] += 2.5
    bias[STOP] += 2.6
    save_file(tensors, path, metadata={"format": "pt"})
    agent_tokenizer().save_pretrained(folder)
    return folder


def load_agent(folder: Path) -> ModelSection:
    return load_test_model(write_agent(folder), seq_len=SEQ_LEN)


@cache
def guess_corpus(noise: int = 9) -> Corpus:
    """Return 8 open prompts of different lengths to train on, and 6 for validation."""
    tokenizer = agent_tokenizer()
    questions = ["?" * (number % 4) + str(number) for number in range(14)]
    prompts = [tokenizer.encode(f"<|system|>guess<|end|><|user|>{question}") for question in questions]
    rows = [
        RewardRow(prompt=[{"role": "user", "content": question}], columns={"noise": noise}, location=f"row {number}")
        for number, question in enumerate(questions)
    ]
    train, validation = (pack_prompts(prompts[part], rows[part], SEQ_LEN) for part in (slice(8), slice(8, None)))
    return Corpus(train, validation, make_vocabulary(tokenizer, 272))


def guess_settings(**changes: Any) -> dict[str, Any]:
    """Return the training settings of a job that plays `Guess`, with these changes to its `SamplingSection`."""
    environment = load_environment(Guess)
    assert environment is not None
    sampling = SamplingSection(
        group_size=4,
        max_tokens=32,
        stop_tokens=(STOP,),
        rewards=(environment.graders[0].reward,),
        environment=environment.spec,
        max_tool_calling_iterations=2,
        tool_format=TOOL_FORMAT,
    )
    return {"objective": "grpo", "sampling": replace(sampling, **changes), "batch_size": 8, "microbatch_size": 8}
