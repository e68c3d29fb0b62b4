"""`make demo-run`: a whole open run with the real commands. The demo checks its own claims."""

import subprocess
import sys
from pathlib import Path

import pytest

from lab.demo.open_run.summary import Summary, find_failures

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(1800)]


def test_an_open_run_meets_its_claims(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "lab", "demo-run", "--out", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    (folder,) = tmp_path.iterdir()
    assert (folder / "homes" / "backer-5" / "model" / "model.safetensors").is_file()
    assert not (folder / "homes" / "organizer").exists()
    assert [log.name for log in (folder / "logs").iterdir() if "Traceback" in log.read_text()] == []

    summary = Summary.model_validate_json((folder / "summary.json").read_text())
    assert find_failures(summary) == []
