"""The machine that a program lists after a restart."""

from __future__ import annotations

import pytest

from sentinel_market.node import measurement
from testbed.machines import MACHINES
from testbed.models import cpu_class
from testbed.scripted_job import StartJob


@pytest.mark.parametrize(("limit", "listed"), [(100, 100), (700, 700), (2000, 900)])
def test_a_busy_verifier_lists_the_disk_that_its_owner_allows_now(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, limit: int, listed: int
) -> None:
    [participant] = post_job().parties
    last = MACHINES["cpu"].model_copy(update={"classes": (cpu_class(),), "disk_bytes": 150})
    participant.directory.mkdir(parents=True, exist_ok=True)
    (participant.directory / "machine.json").write_bytes(last.to_bytes())
    monkeypatch.setattr(measurement, "_has_work", lambda _: True)
    monkeypatch.setattr(measurement, "native_class", lambda _: cpu_class())
    monkeypatch.setattr(measurement, "usable_disk_bytes", lambda: 900)

    assert measurement.measure_machine(participant, max_disk_bytes=limit).disk_bytes == listed
