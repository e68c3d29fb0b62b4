"""Honest LoRA runs of a real model in two stages, with every frame kept on disk.

What honest workers send does not depend on the screen. So the hours of computing are spent once, and a changed screen
is measured on the same frames in a minute.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import torch
from torch import Tensor
from transformers import AutoTokenizer

from lab.corpus import offsets
from lab.sim.conditions import prose
from sentinel_market.data.corpus import Corpus
from sentinel_market.data.prepare import prepare
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.models.base import look_up, with_weights
from sentinel_market.models.init import init_flat
from sentinel_market.models.optimizer import AdamWConfig, decay_mask, step_
from sentinel_market.models.packing import with_marks
from worker.compute import StageRunner

MODEL: Final = "HuggingFaceTB/SmolLM2-135M"
STAGES: Final = 2
STEPS: Final = 50
MICROBATCHES: Final = 12
"""Of a step; each is one sequence, which is the hardest case for a screen."""
OPTIMIZER: Final = AdamWConfig(learning_rate=1e-3, min_learning_rate=1e-4, warmup_steps=3, total_steps=STEPS)
DATA: Final = ("chats", "prose")


@cache
def corpus_of(model: ModelSection, data: str) -> Corpus:
    """``chats``: the demo's examples, with masks and padding; the model learns them by heart. ``prose``: Python's
    language reference in pieces of many lengths, packed."""
    tokenizer = AutoTokenizer.from_pretrained(model.name, revision=model.revision or None)
    if data == "chats":
        lines = files("sentinel_market.demo").joinpath("commands/train.jsonl").read_text().splitlines()
        turns = [json.loads(line)["messages"] for line in lines]
        rows = [{"prompt": one[-2]["content"] + "\n", "completion": one[-1]["content"]} for one in turns]
    else:
        rows = [{"text": f"The {piece}."} for piece in prose().tobytes().decode().split(". The ")]
    with TemporaryDirectory() as folder:
        path = Path(folder, "data.jsonl")
        path.write_text("\n".join(map(json.dumps, rows)))
        return prepare(str(path), tokenizer, seq_len=model.seq_len, max_seq_len=model.seq_len).corpus


def real_model(name: str) -> ModelSection:
    """With the default adapters and 64 tokens a sequence; the base is on this machine afterwards."""
    return with_weights(look_up(ModelSection(name=name, seq_len=64))[0])


def save(value: object, path: Path) -> None:
    """Whole or not at all: a measurement may be stopped at any time."""
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save(value, path.with_suffix(".part"))
    path.with_suffix(".part").replace(path)


@dataclass(frozen=True)
class Recording:
    """One run. The seeds take turns in ``DATA``."""

    model: ModelSection
    folder: Path
    seed: int

    @property
    def data(self) -> str:
        return DATA[self.seed % len(DATA)]

    def batch(self, step: int, microbatch: int) -> tuple[Tensor, Tensor]:
        """Tokens and targets [1, T]."""
        train = corpus_of(self.model, self.data).train
        return train.take(offsets(len(train), 1, self.seed, step, microbatch))

    def path(self, name: int | str) -> Path:
        """Of a step's frames, or of the ``state`` after the last step."""
        return self.folder / f"run-{self.seed}" / f"{name}.pt"

    def state(self) -> Any:
        """The number of recorded steps, and each stage's weights and two moments [N] after them."""
        if self.path("state").exists():
            return torch.load(self.path("state"))
        flats = [init_flat(self.model, stage, STAGES, self.seed) for stage in range(STAGES)]
        return 0, [(flat, torch.zeros_like(flat), torch.zeros_like(flat)) for flat in flats]

    def record(self, steps: int) -> None:
        """Go on until so many steps are on disk."""
        done, state = self.state()
        runners = [StageRunner(self.model, stage, STAGES, self.seed) for stage in range(STAGES)]
        for step in range(done, steps):
            for runner, (flat, _, _) in zip(runners, state, strict=True):
                runner.load(step, flat, b"")
            save([self._microbatch(runners, step, one) for one in range(MICROBATCHES)], self.path(step))
            for runner, (flat, m, v) in zip(runners, state, strict=True):
                step_(flat, runner.gradient() / MICROBATCHES, m, v, step, OPTIMIZER, decay_mask(runner.module.specs))
            save((step + 1, state), self.path("state"))

    def _microbatch(self, runners: list[StageRunner], step: int, microbatch: int) -> dict[str, Tensor]:
        (first, last), (tokens, targets) = runners, self.batch(step, microbatch)
        activation = first.forward(("", 0), microbatch, tokens)
        loss, back = last.loss(microbatch, with_marks(activation, tokens), targets)
        assert back.gradient is not None
        return {
            "tokens": tokens,
            "targets": targets,
            "activation": activation,
            "loss": loss,
            "gradient": back.gradient,
            "sketches": torch.stack([first.backward(("", 0), back.gradient).sketch, back.sketch]),
        }
