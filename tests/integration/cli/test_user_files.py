"""A user's own files have the names of our packages, or of libraries."""

import os
import subprocess
import sys
from pathlib import Path

TRAP = "raise SystemExit(f'{__file__} was imported')\n"


def run_python(folder: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)


def test_a_command_imports_nothing_from_the_current_folder(tmp_path: Path) -> None:
    (tmp_path / "click.py").write_text(TRAP)
    result = run_python(tmp_path, "-m", "sentinel_market", "--version")
    assert result.returncode == 0, result.stderr


def test_doctor_finds_our_worker_behind_that_of_the_user(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(TRAP)
    result = run_python(tmp_path, "-m", "sentinel_market", "doctor", "--device", "cuda:99", PYTHONPATH=".")
    assert "was imported" not in result.stderr
    assert result.returncode == 2, result.stderr


def test_a_script_keeps_its_own_worker_and_verifier(tmp_path: Path) -> None:
    for name in ("worker", "verifier"):
        (tmp_path / f"{name}.py").write_text("OWNER = 'user'\n")
    (tmp_path / "train.py").write_text(
        "import sentinel_market.submitter.tune, sentinel_market.train.tune, sentinel_market.cli.tune\n"
        "import verifier, worker\n"
        "print(worker.OWNER, verifier.OWNER)\n"
    )
    result = run_python(tmp_path, "train.py")
    assert result.stdout == "user user\n", result.stderr
