"""What a submitter sees of GRPO: rewards in place of losses, sample completions, and warnings."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from sentinel_market.train.config.rewards import Reward
from sentinel_market.train.config.spec import SamplingSection
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.engine.completions import Completions, Prompts, pad_rows
from sentinel_market.train.evaluation.progress import TrainProgress
from sentinel_market.train.evaluation.rewards import choose_group, warn_of_flat_rewards
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.rewards.inputs import RewardRow
from sentinel_market.train.terminal import ProgressPrinter, Terminal
from tests.support.command_line import CommandLine
from tests.support.models import write_model
from tests.unit.submitter.support import chat_rows, write_rows


def test_a_flat_reward_is_warned_of_once_and_the_warning_stays() -> None:
    losses = dict(enumerate([0.5, 1, 1, 1, 1]))
    assert warn_of_flat_rewards(losses, steps_before=10) == []
    (warning,) = warn_of_flat_rewards(losses | {5: 1}, steps_before=10)
    assert "12 to 16" in warning
    assert warn_of_flat_rewards(dict(enumerate([0.5, *[1] * 7, 0.5, *[1] * 5])), steps_before=10) == [warning]


def test_progress_shows_rewards_and_the_most_varied_group(capsys: pytest.CaptureFixture[str]) -> None:
    prompts = Prompts(
        tokens=pad_rows([[0], [1]]),
        reward_rows=Texts.from_list([RewardRow(references=(text,)).to_bytes() for text in ("one", "two")]),
        vocabulary=Texts.from_list([b"first?", b"second?", b"good", b"bad\x1b[2J"]),
        index=0,
    )
    tokens = pad_rows([[2], [2], [3], [2, 2, 0]])
    scores = torch.tensor([[0.5], [torch.nan], [0], [0.75]])
    sampling = SamplingSection(group_size=2, max_tokens=3, stop_tokens=(0,), rewards=(Reward(kind="exact"),))
    group = choose_group(
        prompts, Completions(tokens=tokens, probabilities=torch.ones(4, 3), scores=scores), sampling, step=3
    )
    assert (group.prompt, group.reference, group.best, group.flat_groups) == ("second?", "two", ("goodgood", 0.75), 1)

    progress = TrainProgress(steps=9, step=3, loss=0.25, held_out=((0, 0.875),), has_rewards=True, sample=group)
    with ProgressPrinter(Terminal()) as printer:
        printer.show(progress)
        printer.show(replace(progress, step=4))
    output = capsys.readouterr().out
    assert "reward 0.750" in output and "reward 0.125" in output and "loss" not in output
    assert output.count("goodgood") == 1 and "\x1b" not in output


def test_a_run_without_rewards_warns_and_writes_its_curve_and_samples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))
    write_rows(tmp_path / "rows.jsonl", chat_rows(40))
    grpo = ("--objective", "grpo", "--reward", "exact", "--max-tokens", "12", "--group-size", "2")

    output = CommandLine(tmp_path / "home")(
        "tune", "base", "rows.jsonl", *grpo, "--steps", "5", "--out", "out", "-y"
    ).output

    assert warn_of_flat_rewards(dict.fromkeys(range(5), 1.0), steps_before=0)[0] in output
    assert "4 of 4 groups" in output
    lines = Path("out/reward.csv").read_text().splitlines()
    assert (lines[0], lines[-1]) == ("step,training_reward,held_out_reward", "5,0.000000,0.000000")
    assert {"reward.svg", "samples.jsonl"} <= read_record(Path("out")).files.keys()
    assert find_changes(Path("out")) == []
