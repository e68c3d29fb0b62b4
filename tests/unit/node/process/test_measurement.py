"""The machine that a program lists at its first start, and after a restart."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.compute.fusion import Implementation
from sentinel_market.engine.conformance.self_test import SelfTest
from sentinel_market.estimates.hardware import Hardware
from sentinel_market.network.transport.http import ConnectionFailedError
from sentinel_market.node.process import measurement
from sentinel_market.protocol.listing import ListedRole
from testbed.machines import MACHINES
from testbed.models import cpu_class
from testbed.scripted_job import StartJob


@pytest.mark.parametrize(("limit", "listed"), [(100, 100), (700, 700), (2000, 900)])
def test_a_busy_verifier_lists_the_disk_that_its_owner_allows_now(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, limit: int, listed: int
) -> None:
    participant = post_job().party
    last = MACHINES["cpu"].model_copy(update={"classes": (cpu_class(),), "disk_bytes": 150})
    participant.directory.mkdir(parents=True, exist_ok=True)
    (participant.directory / "machine.json").write_bytes(last.to_bytes())
    monkeypatch.setattr(measurement, "_has_work", lambda _: True)
    monkeypatch.setattr(measurement, "native_class", lambda _: cpu_class())
    monkeypatch.setattr(measurement, "usable_disk_bytes", lambda: 900)

    assert measurement.measure_machine(participant, max_disk_bytes=limit).disk_bytes == listed


@pytest.mark.parametrize(
    ("role", "tensor_parallel", "num_devices"), [("verifier", False, 3), ("verifier", True, 1), ("worker", False, 1)]
)
def test_a_verifier_lists_one_of_its_devices_and_their_number_unless_they_share_each_step(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, role: ListedRole, tensor_parallel: bool, num_devices: int
) -> None:
    participant = replace(post_job().party, devices=Devices("cuda", 3, tensor_parallel), coordinator=Mock())
    hardware = Hardware(**MACHINES["24gb"].model_dump(include=set(Hardware.model_fields)))
    calls = Mock()
    calls.measure_for_listing.return_value = hardware
    calls.list_classes.return_value = (cpu_class(),)
    for name in ("native_class", "measure_for_listing", "list_classes", "require_implementation"):
        monkeypatch.setattr(measurement, name, getattr(calls, name))
    monkeypatch.setattr(measurement, "_measure_uplink", lambda _: 10**6)

    machine = measurement.measure_machine(participant, role=role)

    listed = Devices("cuda") if num_devices == 3 else participant.devices
    assert machine.num_devices == num_devices
    assert calls.measure_for_listing.call_args.args[0] == calls.list_classes.call_args.args[0] == listed
    tested = [call.args[0] for call in calls.require_implementation.call_args_list]
    assert tested == (["cuda:1", "cuda:2"] if num_devices == 3 else [])


@pytest.mark.parametrize(("device", "can_compile"), [("cuda", True), ("cuda", False), ("cpu", True)])
def test_only_a_gpu_compiles_before_it_is_measured_and_says_what_a_failure_costs(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, device: str, can_compile: bool
) -> None:
    calls = Mock()
    calls.run_self_test.return_value = SelfTest(Implementation(compiled=can_compile))
    calls.measure_devices.return_value = MACHINES["24gb"]
    monkeypatch.setattr(measurement, "run_self_test", calls.run_self_test)
    monkeypatch.setattr(measurement, "measure_devices", calls.measure_devices)

    measurement.measure_for_listing(Devices(device))

    compiles = [call.kwargs.get("compiles", False) for call in calls.mock_calls]
    assert compiles == ([True, False] if device == "cuda" else [False])
    assert ("4 times as much" in caplog.text) == (not can_compile)


def test_the_uplink_is_measured_over_a_link_that_cuts_long_uploads(monkeypatch: pytest.MonkeyPatch) -> None:
    def send_speed_test(size: int) -> float:
        if size > 2_500_000:
            raise ConnectionFailedError("cut")
        return 8 * size / 100_000_000

    monkeypatch.setattr(measurement, "time_fastest_run", lambda task, _: task())

    assert measurement._measure_uplink(Mock(send_speed_test=send_speed_test)) == 100_000_000

    dying = Mock(side_effect=[0.01, *[ConnectionFailedError("cut")] * 10])
    with pytest.raises(ConnectionFailedError):
        measurement._measure_uplink(Mock(send_speed_test=dying))
