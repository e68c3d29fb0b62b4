"""Benchmarks run rarely. These tests notice when a change to the product breaks their imports."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest

from lab.bench import seeds

FOLDER = Path(seeds.__file__).parent
SHARED_MODULES = {
    "__init__",
    "grpo_loss",
    "link",
    "local_rounds",
    "paper_figure",
    "paper_jobs",
    "peft_loop",
    "programs",
    "scale_model",
}
BENCHMARKS = sorted({path.stem for path in FOLDER.glob("*.py")} - SHARED_MODULES)


@pytest.mark.parametrize("name", BENCHMARKS)
def test_a_benchmark_answers_help(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", [name, "--help"])

    with pytest.raises(SystemExit) as exit_info:
        runpy.run_path(str(FOLDER / f"{name}.py"), run_name="__main__")

    assert exit_info.value.code == 0
    assert capsys.readouterr().out.lower().startswith("usage:")


def test_the_readme_names_every_benchmark() -> None:
    readme = (FOLDER.parent / "README.md").read_text()
    assert [name for name in BENCHMARKS if f"`{name}`" not in readme] == []


def test_a_seed_that_has_finished_is_not_run_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started = []

    def run_demo(seed: int, out: Path, *, offline: bool) -> seeds.DemoRun:
        started.append(seed)
        summary = {"workers": [], "task": {"exact_after": 1.0}}
        return {"seed": seed, "offline": offline, "seconds": 1, "failed": [], "summary": summary}

    monkeypatch.setattr(seeds, "run_demo", run_demo)
    for seed_range in ("0-1", "0-2"):
        monkeypatch.setattr(sys, "argv", ["seeds", "--seeds", seed_range, "--file", str(tmp_path / "seeds.jsonl")])
        seeds.main()

    assert started == [0, 1, 2]
