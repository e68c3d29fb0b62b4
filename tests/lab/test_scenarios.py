"""The frame of scenarios, without any process: what it refuses, and what a broken claim or a broken story does."""

from __future__ import annotations

import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from lab.cli.main import cli
from lab.demo.play import _beside, cast_of, common_claims, with_unbonding
from lab.demo.scenario import Scenario, Scene
from lab.scenarios import scenarios
from sentinel_market.errors import Fatal


def test_the_list_names_every_scenario_once() -> None:
    result = CliRunner().invoke(cli, ["demo", "--scenario", "list"])
    assert result.exit_code == 0
    for name, one in scenarios().items():
        assert name == one.name and result.output.count(f"\n{name} ") == 1


@pytest.mark.parametrize(
    ("arguments", "part"),
    [
        (("--scenario", "nobody"), "there is no scenario 'nobody'"),
        ((), "Missing option '--scenario'"),
    ],
)
def test_what_cannot_be_played_is_said_before_anything_starts(arguments: tuple[str, ...], part: str) -> None:
    result = CliRunner().invoke(cli, ["demo", *arguments])
    assert result.exit_code != 0
    assert part in result.output


def test_only_the_hostile_are_told() -> None:
    scenario = Scenario(name="x", summary="", claims=lambda _: (), workers={1: ("--a",)}, verifiers={2: ("--b",)})
    assert cast_of(scenario).arguments == {"worker-1": ("--a",), "verifier-2": ("--b",)}


def test_unbonding_outlasts_longer_windows() -> None:
    usual = with_unbonding({})["unbonding"]
    longer = with_unbonding({"arbitration": 32})
    assert longer == {"arbitration": 32, "unbonding": usual + 30}
    assert with_unbonding({"unbonding": 99})["unbonding"] == 99


def scene(*, state: str = "settled", stake: int = 5) -> Any:
    """The end of a job of one worker."""
    money = SimpleNamespace(budget=10, paid=7, refund=2, fee=1)
    reader = SimpleNamespace(
        escrow=SimpleNamespace(money=lambda _: money),
        market=SimpleNamespace(job=lambda _: SimpleNamespace(state=state)),
    )
    run = SimpleNamespace(
        job_id=1,
        spec=SimpleNamespace(training=SimpleNamespace(steps=2)),
        losses=[(0, 1.0), (1, 1.0)],
        cast=SimpleNamespace(workers=("w",), verifiers=(), arguments={}),
        banned={"w": False},
        stopped="",
        stake_before={"w": 5},
        stake_after={"w": stake},
    )
    return SimpleNamespace(market=SimpleNamespace(reader=reader), run=run)


def test_what_the_chain_does_not_say_is_no_claim_that_holds() -> None:
    assert all(claim.holds for claim in common_claims(scene()))
    assert [c.text for c in common_claims(scene(state="closing")) if not c.holds] == ["the job is settled"]
    (lost,) = [c.text for c in common_claims(scene(stake=4)) if not c.holds]
    assert "(not w)" in lost


def test_a_story_that_waits_in_vain_fails_when_the_job_is_over() -> None:
    one = Scene(SimpleNamespace(), SimpleNamespace(), print)  # type: ignore[arg-type]
    asked = threading.Event()

    def meanwhile(on: Scene) -> None:
        on.until("the miracle", asked.set)

    scenario = replace(next(iter(scenarios().values())), meanwhile=meanwhile)
    with pytest.raises(Fatal, match="the miracle did not happen before the job ended"), _beside(scenario, one):
        assert asked.wait(10)
