"""Every scenario of the demo with everything real: its claims are its test."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from lab.scenarios import scenarios
from sentinel_market.chain.local import free_port

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
LAB = Path(sys.executable).with_name("sentinel-lab")
ALWAYS = ("false-record",)
"""The others run in `make soak`."""
Done = subprocess.CompletedProcess[str]


def play(name: str, out: Path) -> Done:
    ports = ["--rpc-port", str(free_port()), "--port", str(free_port())]
    return subprocess.run(
        [str(LAB), "demo", "--scenario", name, "--out", str(out), *ports, "--json"],
        capture_output=True,
        text=True,
        timeout=540,
        check=False,
    )


@pytest.fixture(scope="module")
def played(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Mapping[str, Future[Done]]]:
    """The scenarios that this run of pytest asks for, two at a time: much of each is waiting for windows to pass."""
    chosen = [item.callspec.params["name"] for item in request.session.items if item.path == request.path]  # type: ignore[attr-defined]
    with ThreadPoolExecutor(2) as pool:
        runs = {name: pool.submit(play, name, tmp_path_factory.mktemp(name)) for name in chosen}
        yield runs
        for run in runs.values():
            run.cancel()


@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=() if one in ALWAYS else pytest.mark.soak) for one in scenarios()]
)
def test_all_that_a_scenario_says_is_true_on_the_chain(name: str, played: Mapping[str, Future[Done]]) -> None:
    done = played[name].result()
    assert done.returncode == 0, (done.stdout + done.stderr)[-3000:]
    told = json.loads(done.stdout)
    assert told["scenario"] == name
    assert len(told["claims"]) >= 6 and all(claim["holds"] for claim in told["claims"])
