"""What a submitter sees of GRPO: rewards in place of losses, sample completions, and warnings."""

from __future__ import annotations

import csv
import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from sentinel_market.engine.config.metrics import ValidationPoint
from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.config.spec import ModelSection, SamplingSection
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.values.completions import Completions, Prompts, pad_rows
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.groups import take_sample
from sentinel_market.train.evaluation.progress import TrainProgress, add_metrics
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.run_warnings import warn_of_sampling
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.terminal import ProgressPrinter, Terminal
from testbed.models import make_job_spec, write_model
from testbed.prompts import DIGITS_SAMPLING, word_vocabulary
from tests.support.command_line import CommandLine
from tests.unit.submitter.support import chat_rows, write_rows


def test_groups_without_a_gradient_are_warned_of_once_whatever_their_reward() -> None:
    def warn(shares: list[float], rewards: list[float]) -> list[str]:
        steps = [{"frac_reward_zero_std": share, "reward": rewards[step]} for step, share in enumerate(shares)]
        return warn_of_sampling(dict(enumerate(steps)), steps_before=10)

    rewards = [float(step) for step in range(14)]
    assert warn([0.5, 1, 1, 1, 1], rewards) == warn([0.5] * 9, [1.0] * 9) == []
    (warning,) = warn([0.5, 1, 1, 0.9, 1, 1], rewards)
    assert "12 to 16" in warning
    assert warn([0.5, *[1] * 7, 0.5, *[1] * 5], rewards) == [warning]


def list_notes(model: ModelSection, entropies: list[float]) -> tuple[str, ...]:
    """Return the warnings that a local run and a followed job both get."""
    spec = make_job_spec(model, objective="grpo", sampling=DIGITS_SAMPLING)
    metrics = {position: {"entropy": entropy} for position, entropy in enumerate(entropies)}
    return add_metrics(TrainProgress(steps=40), spec, metrics, ()).notes


def test_a_collapse_of_the_entropy_is_warned_of_once(lora: ModelSection) -> None:
    # `lab.bench.safe_defaults` measured these at SFT's learning rate.
    entropies = [2.95, 2.83, 2.80, 2.12, 1.86, 1.41, 1.49, 1.17, 1.36, 1.00, 1.11, 0.91]
    assert not list_notes(lora, entropies[:7])
    (warning,) = list_notes(lora, entropies[:8])
    assert list_notes(lora, [*entropies, 3, 3, 3]) == (warning,)


@pytest.mark.parametrize("entropies", [[], [3, 0], [0] * 9, [3, 3, 3, 0.1, 3]])
def test_noise_in_the_entropy_is_no_collapse(lora: ModelSection, entropies: list[float]) -> None:
    assert not list_notes(lora, entropies)


def test_progress_shows_rewards_and_the_most_varied_group(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    prompts = Prompts(
        tokens=pad_rows([[0], [1]]),
        reward_rows=[RewardRow(references=(text,)).to_bytes() for text in ("one", "two")],
        vocabulary=word_vocabulary(["first?", "second?", "good", "bad\x1b[2J"]),
        index=0,
    )
    tokens = pad_rows([[2], [2], [3], [2, 2, 0]])
    scores = torch.tensor([[0.5], [torch.nan], [0], [0.75]])
    sampling = SamplingSection(group_size=2, max_tokens=3, stop_tokens=(0,), rewards=(Reward(kind="exact"),))
    group = take_sample(
        prompts,
        Completions(tokens=tokens, probabilities=torch.ones(4, 3), scores=scores),
        sampling,
        step=3,
        folder=tmp_path,
    )
    assert group.prompt == "second?"
    assert group.reference == "two"
    assert group.best == ("goodgood", 0.75)
    assert group.flat_groups == 1
    _, skipped, bad, _ = map(json.loads, group.file.read_text().splitlines())
    assert skipped["scores"] == [None]
    assert bad == {"step": 3, "prompt": "second?", "episode": [[True, "bad\x1b[2J"]], "scores": [0], "reward": 0}

    validation = (ValidationPoint(0, "", reward=-12.5), ValidationPoint(2, ""))
    progress = TrainProgress(steps=9, step=3, reward=0.75, validation=validation, sample=group)
    with ProgressPrinter(Terminal()) as printer:
        printer.show(progress)
        printer.show(replace(progress, step=4))
    output = capsys.readouterr().out
    assert "reward 0.750" in output
    assert "reward -12.500" in output
    assert "loss" not in output
    assert str(group.file) in output
    assert output.count("goodgood") == 1
    assert "\x1b" not in output


@pytest.mark.slow
def test_a_run_logs_rewards_of_any_sign_and_size_and_warns_without_a_gradient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))
    write_rows(tmp_path / "rows.jsonl", chat_rows(40))
    Path("mine.py").write_text("def fine(completions, **kwargs):\n    return [-150.0] * len(completions)\n")
    rewards = ("--reward", "exact", "--reward", "mine.py:fine weight=2")
    grpo = ("--objective", "grpo", *rewards, "--max-tokens", "12", "--group-size", "2")

    output = CommandLine(tmp_path / "home")(
        "tune", "base", "rows.jsonl", *grpo, "--steps", "5", "--out", "out", "-y"
    ).output

    assert "Training reward: -300.000 in the first step" in output
    assert "steps 1 to 5" in output
    assert "4 of 4 groups" in output
    *_, row = csv.DictReader(Path("out/reward.csv").read_text().splitlines())
    expected = {"reward": -300, "rewards/fine/mean": -150, "rewards/exact/mean": 0, "frac_reward_zero_std": 1}
    assert {name: float(row[f"train/{name}"]) for name in expected} == expected
    assert float(row["train/learning_rate"]) > float(row["train/grad_norm"]) == 0
    record = read_record(Path("out"))
    assert record.last_reward == -300
    assert record.validation_reward == -300
    assert record.last_loss is None
    assert "| validation reward after | -300.0000 |" in Path("out/README.md").read_text()
    assert {"reward.csv", "samples.jsonl", "rollouts/step-5.jsonl"} <= record.files.keys()
    assert find_changes(Path("out")) == []
