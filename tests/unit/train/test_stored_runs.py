"""The local runs that were interrupted under earlier releases."""

import json
from pathlib import Path

import pytest

from sentinel_market.train.output.record import read_record
from tests.support.command_line import CommandLine
from tests.support.stored import list_archives, read_files, soak_later_releases, unpack_archive


@pytest.fixture
def sentinel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    return CommandLine(tmp_path / "home")


def repeat_command(name: str) -> list[str]:
    return [*Path(f"{name}.txt").read_text().split(), "--out", name]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stopped", "killed", "replicas", "pipeline"])
@pytest.mark.parametrize("archive", soak_later_releases(list_archives("runs")))
def test_a_run_resumes_and_ends_as_it_would_have(sentinel: CommandLine, archive: str, name: str) -> None:
    unpack_archive(archive, Path())
    state = json.loads(Path(name, "run-state/state.json").read_text())
    whole = json.loads(Path(f"{name}.json").read_text())
    assert 0 < state["steps"] < whole["end"]["steps"]

    output = sentinel(*repeat_command(name)).output

    assert f"resumes after step {state['steps']}." in " ".join(output.split())
    record = read_record(Path(name))
    assert record.steps == whole["end"]["steps"]
    checkpoints = [point["checkpoint"] for point in state["validation"]]
    assert [point.checkpoint for point in record.validation[: len(checkpoints)]] == checkpoints
    # Other numerics and other CPUs change the last bits.
    losses = {point["steps"]: point["loss"] for point in whole["validation"]}
    assert {point.steps: point.loss for point in record.validation} == pytest.approx(losses, abs=1e-3)
    assert not Path(name, "run-state").exists()
    sentinel("model", "verify", name)


@pytest.mark.parametrize("archive", list_archives("runs"))
def test_a_run_does_not_resume_on_other_data(sentinel: CommandLine, archive: str) -> None:
    unpack_archive(archive, Path())
    Path("rows.jsonl").write_text(Path("rows.jsonl").read_text().replace("+", "-"))

    assert "other data" in sentinel.json(*repeat_command("killed"), code=2)["error"]["message"]


@pytest.mark.parametrize(("objective", "advice"), [("dpo", "release 0.29"), ("grpo", "release 0.29"), ("x", "damaged")])
def test_a_run_of_another_objective_is_left_as_it_is(sentinel: CommandLine, objective: str, advice: str) -> None:
    unpack_archive("runs-0.29.0", Path())
    state = Path("killed/run-state/state.json")
    state.write_text(state.read_text().replace('"sft"', f'"{objective}"'))
    before = read_files(Path("killed"))

    assert advice in sentinel.json(*repeat_command("killed"), code=2)["error"]["message"]
    assert read_files(Path("killed")) == before
