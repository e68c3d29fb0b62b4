"""`make demo-run`: a whole open run with the real commands. The demo checks its own claims."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from lab.demo.open_run.summary import Summary, find_failures

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(1800)]


def test_an_open_run_meets_its_claims_and_each_claim_can_fail(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "lab", "demo-run", "--out", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    (folder,) = tmp_path.iterdir()
    assert (folder / "homes" / "backer-5" / "model" / "model.safetensors").is_file()
    assert not (folder / "homes" / "organizer").exists()
    assert [log.name for log in (folder / "logs").iterdir() if "Traceback" in log.read_text()] == []

    summary = Summary.model_validate_json((folder / "summary.json").read_text())
    assert find_failures(summary) == []
    for group, index, changes, failure in (
        ("workers", 0, {"lost_stake": 1}, "worker-1 is honest"),
        ("workers", 0, {"steps": 1}, "worker-1 was paid the one price"),
        ("workers", 0, {"earned": summary.workers[0].earned + 1}, "add up to the pledges"),
        ("workers", 1, {"stays_to_end": True}, "worker-2 has left"),
        ("workers", 2, {"paid_leases": 1}, "worker-3 has come back"),
        ("workers", 3, {"paid_leases": 1}, "worker-4 has come back"),
        ("workers", 4, {"slashed": False}, "worker-5 is slashed"),
        ("backers", 0, {"refund": summary.backers[0].refund - 5}, "backer-1 has got its share"),
    ):
        changed = summary.model_copy(deep=True)
        people = getattr(changed, group)
        people[index] = people[index].model_copy(update=changes)
        assert failure in "\n".join(find_failures(changed))
