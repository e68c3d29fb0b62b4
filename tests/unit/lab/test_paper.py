"""A few rounds of the paper's experiment, with the real verifier and judge."""

from __future__ import annotations

from pathlib import Path

import pytest

from lab.attacks.swarm import SwarmCheat
from lab.bench.paper import describe_checks, print_results, start_run, train_side_by_side
from lab.bench.paper_figure import draw_losses
from lab.bench.paper_jobs import Setup, VerifiedRun
from testbed.scripted_job import overflow

pytestmark = pytest.mark.slow

SETUP = Setup(stages=2, replicas=3, rounds=20)


@pytest.mark.soak
def test_the_ema_check_finds_the_cheats_and_without_it_the_verifier_changes_nothing(tmp_path: Path) -> None:
    runs = {case: start_run(case, SETUP, tmp_path) for case in ("clean", "undefended", "ema", "control")}
    train_side_by_side(runs, seconds=float("inf"))

    defended = runs["ema"]
    assert isinstance(defended, VerifiedRun)
    checks = describe_checks(defended)
    assert (checks["cheats convicted"], checks["found by"]) == ("2 of 2", "EMA check 2")
    assert checks["honest accused or dropped"] == 0
    assert runs["control"].losses == pytest.approx(runs["undefended"].losses, abs=1e-5)
    assert runs["control"].merged_lies == runs["undefended"].merged_lies == 30
    assert "2 of 2 are caught" in draw_losses(clean=runs["clean"], undefended=runs["undefended"], defended=defended)


def test_jobs_that_run_out_of_time_still_report(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    runs = {case: start_run(case, SETUP, tmp_path) for case in ("clean", "ema")}
    train_side_by_side(runs, seconds=0)
    print_results(runs)

    assert [run.rounds for run in runs.values()] == [1, 1]
    assert "0 of 2" in capsys.readouterr().out


def test_a_job_that_diverges_does_not_stop_the_others(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SwarmCheat, "falsify", lambda _cheat, _cursor, tensor: overflow(tensor))
    runs = {case: start_run(case, Setup(stages=2, replicas=3, rounds=2), tmp_path) for case in ("clean", "undefended")}
    train_side_by_side(runs, seconds=float("inf"))
    print_results(runs)

    assert runs["clean"].is_done
    assert "diverged" in capsys.readouterr().out
