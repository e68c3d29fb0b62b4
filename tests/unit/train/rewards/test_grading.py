"""Local runs with a user's own reward function: its forms, its failures, and who may run its source."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.errors import ConfigError, RewardError
from testbed.models import write_model

pytestmark = pytest.mark.slow

ROWS = [{"prompt": f"Say {number}", "letter": "abc"[number % 3]} for number in range(20)]
GRPO = {"objective": "grpo", "max_tokens": 4, "group_size": 4, "batch_size": 8, "steps": 3, "eval_steps": 3}
SOURCE = """\
def code_points(completions, letter, **kwargs):
    return [sum(map(ord, text)) % 7 - ord(own) for text, own in zip(completions, letter)]
"""


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))


def code_points(completions: list[str], letter: list[str], **kwargs: Any) -> list[float]:
    return [sum(map(ord, text)) % 7 - ord(own) for text, own in zip(completions, letter, strict=True)]


def test_a_failed_function_keeps_the_steps_and_the_corrected_run_ends_like_an_undisturbed_one() -> None:
    Path("rewards.py").write_text(SOURCE)
    undisturbed = sentinel_market.tune("base", ROWS, rewards=["rewards.py:code_points weight=2"], out="a", **GRPO)
    steps_seen = []

    def reward(completions: list[str], **kwargs: Any) -> list[float]:
        if len(completions) == 8:
            steps_seen.append(len(steps_seen) + 1)
        return code_points(completions, **kwargs) if len(steps_seen) != 3 else [0.0]

    with pytest.raises(RewardError, match=r"test_grading\.py"):
        sentinel_market.tune("base", ROWS, rewards=[(reward, 2)], out="b", **GRPO)
    assert read_record(Path("b")).steps == 2

    steps_seen[:] = [0] * 10
    resumed = sentinel_market.tune("base", ROWS, rewards=[(reward, 2)], metrics=[code_points], out="b", **GRPO)
    assert len(steps_seen) == 11
    assert resumed.record.checkpoint == undisturbed.record.checkpoint
    (metric,) = resumed.record.metrics
    assert metric.name == "code_points"
    assert metric.after < -90
    assert "%" not in str(metric)


def test_a_file_that_a_result_names_is_never_run() -> None:
    """Otherwise continuing a stranger's result would run the stranger's code."""
    Path("rewards.py").write_text(SOURCE.replace("    return", "    open('touched', 'w').close()\n    return"))
    sentinel_market.tune("base", ROWS, rewards="rewards.py:code_points", out="a", **GRPO | {"steps": 1})
    Path("touched").unlink()

    with pytest.raises(ConfigError, match="code_points"):
        sentinel_market.resume("a", steps=1, out="b")
    assert not Path("touched").exists()

    sentinel_market.resume("a", steps=1, rewards="rewards.py:code_points", out="b")
    assert Path("touched").exists()


def test_a_metric_that_names_a_wrong_column_fails_before_the_training() -> None:
    rows = [{"prompt": f"Say {number}", "completion": str(number)} for number in range(40)]
    with pytest.raises(RewardError, match="letter"):
        sentinel_market.tune("base", rows, metrics=[code_points], steps=1, out="a")
    assert not Path("a").exists()
