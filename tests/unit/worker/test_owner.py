"""Working hours, the bandwidth limit, names, and the commands that pause a machine."""

import math
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.cli.membership.control import save_options
from sentinel_market.cli.membership.roles import RoleOptions, measure_job_policy
from sentinel_market.network.keys import Keystore
from sentinel_market.node.machine.hours import WorkingHours
from sentinel_market.node.pause import PauseSwitch
from sentinel_market.protocol.listing import Listing
from sentinel_market.utils import throttle
from sentinel_market.utils.amounts import parse_amount
from sentinel_market.utils.errors import ConfigError, MalformedError
from sentinel_market.utils.settings import Settings
from testbed.machines import MACHINES
from testbed.small_job import make_listing
from tests.support.command_line import CommandLine


def make_options(**changes: Any) -> RoleOptions:
    return RoleOptions(**{"role": "worker", "device": "cpu", "min_pay": None, "max_disk_gb": 1} | changes)


@pytest.mark.parametrize(
    ("windows", "day_and_time", "hours_left", "next_start"),
    [
        (["22:00-07:00"], "05 06:30", 0.5, "Mon 06:30"),  # The 5th is a Monday.
        (["22:00-07:00"], "05 07:00", 0, "Mon 22:00"),
        (["mon-fri 18:00-8:00"], "05 07:00", 0, "Mon 18:00"),
        (["mon-fri 18:00-8:00"], "10 07:00", 1, "Sat 07:00"),
        (["Mon-Fri 18:00-08:00", "sat,sun"], "09 18:00", 54, "Fri 18:00"),
        (["sat-mon 09:00-24:00"], "06 09:00", 0, "Sat 09:00"),
        (["00:00-24:00"], "06 09:00", math.inf, "Tue 09:00"),
        ([], "06 09:00", math.inf, "Tue 09:00"),
    ],
)
def test_working_hours(windows: list[str], day_and_time: str, hours_left: float, next_start: str) -> None:
    hours, now = WorkingHours.parse(windows), datetime.fromisoformat(f"2026-01-{day_and_time}")
    assert hours.is_open(now) == (hours_left > 0)
    assert hours.seconds_left(now) == 3600 * hours_left
    assert hours.next_start(now) == next_start


@pytest.mark.parametrize("window", ["", "22-7", "25:00-07:00", "weekend", "22:00"])
def test_wrong_hours_are_named(window: str) -> None:
    with pytest.raises(ConfigError, match=repr(window)):
        make_options(hours=(window,))


@pytest.mark.parametrize("name", ["0x12ab", "Ox12AB34", "by_0xdead", "<b>", "a\n", " a", "x" * 33, "\u0430da"])
def test_an_unsafe_name_is_refused_by_both_sides(name: str) -> None:
    with pytest.raises(ConfigError, match="--name"):
        make_options(display_name=name)
    with pytest.raises(MalformedError):
        Listing.from_bytes(make_listing("0x" + "1" * 40).model_copy(update={"name": name}).to_bytes())


def test_a_throttle_saves_up_little_while_it_is_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    elapsed = [0.0]
    monkeypatch.setattr(throttle, "time", SimpleNamespace(monotonic=lambda: sum(elapsed), sleep=elapsed.append))
    limit = throttle.Throttle(8000)
    for idle_seconds in (0, 1000):
        elapsed.append(idle_seconds)
        for _ in range(10):
            limit.wait(500)
        assert sum(elapsed[-10:]) == pytest.approx(5, abs=0.2)


def test_a_pause_reaches_a_running_program_and_outlasts_it(tmp_path: Path) -> None:
    sentinel, settings = CommandLine(tmp_path), Settings.from_home(tmp_path)
    keystore, switch = Keystore(settings.keys_dir), PauseSwitch.of(settings, "alice")
    for name in ("alice", "submitter"):
        keystore.create(name, "x", light=True)
    sentinel("pause", code=2)
    save_options(settings, "alice", make_options(display_name="RTX 4090x2 box"))

    with keystore.lock("alice"):
        assert sentinel.json("pause") == [{"name": "alice", "state": "pausing"}]
        switch.report(is_idle=True)
        assert sentinel.json("pause", "--wait")[0]["state"] == "paused"
    assert sentinel.json("pause", "alice")[0]["state"] == "paused"
    assert sentinel.json("unpause")[0]["state"] == "stopped"
    switch.report(is_idle=True)
    assert not switch.is_paused


@pytest.mark.parametrize(
    ("pace", "gpu_gib", "price"), [(1, 24, "0.75"), (1, 8, "0.75"), (0.25, 24, "0.1875"), (0.001, 0, "0.10")]
)
def test_the_default_price_follows_the_measured_speed(
    monkeypatch: pytest.MonkeyPatch, pace: float, gpu_gib: int, price: str
) -> None:
    card = MACHINES["24gb"]
    machine = card.model_copy(update={"half_flops": int(pace * card.half_flops), "gpu_bytes": gpu_gib << 30})
    monkeypatch.setattr("sentinel_market.node.process.measurement.measure_machine", Mock(return_value=machine))

    assert measure_job_policy(Mock(), make_options()).hourly_price == parse_amount(price)
