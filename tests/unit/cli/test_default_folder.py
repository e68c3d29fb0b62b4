"""A continued run is written beside the earlier result."""

from pathlib import Path

import pytest

from sentinel_market.train.output.folder import find_numbering_base
from tests.support.command_line import CommandLine


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("earlier", "first"),
    [
        ("runs/a", "runs/a"),
        ("runs/a-2", "runs/a"),
        ("runs/a/best", "runs/a"),
        ("runs/a/checkpoint-5", "runs/a"),
        ("runs/llama-3", "runs/llama-3"),
        ("runs/best", "runs/best"),
    ],
)
def test_continued_runs_are_numbered_from_the_first_result(earlier: str, first: str) -> None:
    Path("runs/a").mkdir(parents=True)
    Path("runs/a/run.json").touch()
    assert find_numbering_base(Path(earlier)).resolve() == Path(first).resolve()


@pytest.mark.slow
def test_a_continued_run_remembers_the_first_out(tmp_path: Path) -> None:
    sentinel = CommandLine(tmp_path / "home")
    Path("rows.jsonl").write_text('{"prompt": "a", "completion": "b"}')
    train = ("--steps", 1, "--yes")
    sentinel("tune", "some/model", "rows.jsonl", "--offline", "--validation", 0, "--out", "runs/mine", *train)

    assert sentinel.json("job", "continue", "runs/mine", *train)["result"] == "runs/mine-2"
    assert sentinel.json("job", "continue", "runs/mine-2", "--name", "other", *train)["result"] == "other"
