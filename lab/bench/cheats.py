"""Does lying pay in a swarm without judges? Each strategy plays whole jobs against the real verifier, on a toy model.

All six slots play the strategy, and a dropped cheat claims its slot again. A lie changes a tensor by 1 %, which only a
replay can tell, and a false step costs nothing to compute. The table has the mean net pay less the price of the true
steps, as a percentage of the job's pay, with its standard error over the jobs. The only fine is a deposit of one step's
price for each drop. In the control, samples pass without a replay, and all other checks stay on.
"""

from __future__ import annotations

import argparse
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, stdev
from unittest import mock

from lab.harness.tables import print_table
from testbed.scripted_job import PRICE
from testbed.simulation.scenario import Scenario, make_trial
from testbed.simulation.world import simulate

CHEATS: Mapping[str, Scenario] = {
    "always false": make_trial("always false"),
    "one in ten": make_trial("one in ten"),
    "false only at first": make_trial("false only at first"),
    "false only after a settlement": make_trial("false only after a settlement"),
    "inflated steps": make_trial("inflated steps", local_steps=4),
    "a new account each time": make_trial("a new account each time"),
    "one owner of a whole pipeline": make_trial("a false first stage", stages=2),
    "one lie in four against three verifiers": make_trial("one in four", num_verifiers=3),
}
_COLUMNS = ("cheat", "samples", "net gain, %", "before fines, %", "control, %")


def _format_mean(gains: Sequence[int], scenario: Scenario) -> str:
    (plan,) = scenario.jobs
    job_pay = PRICE * plan.rounds * plan.replicas * plan.stages * plan.local_steps
    percentages = [100 * gain / job_pay for gain in gains]
    return f"{fmean(percentages):+.1f} ± {stdev(percentages) / math.sqrt(len(percentages)):.1f}"


def measure(names: Sequence[str], num_jobs: int, num_controls: int) -> Iterator[list[object]]:
    """Yield a row of `_COLUMNS` for each of these cheats."""
    for name in names:
        scenario = CHEATS[name]
        results = [simulate(seed, scenario) for seed in range(num_jobs)]
        for seed, result in enumerate(results):
            if result.violations:
                raise AssertionError(f"{name}, seed {seed}: {result.violations}")
        with mock.patch("verifier.audits.auditor.find_false_claim", lambda *_, **__: None):
            controls = [simulate(seed, scenario) for seed in range(num_controls)]
        yield [
            name,
            sum(len(result.samples) for result in results),
            _format_mean([result.gain for result in results], scenario),
            _format_mean([result.gain_before_fines for result in results], scenario),
            _format_mean([result.gain for result in controls], scenario),
        ]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=8, help="the jobs of each cheat")
    parser.add_argument("--controls", type=int, default=2, help="the jobs of each control")
    parser.add_argument("--cheat", action="append", choices=CHEATS, help="play only this cheat; can be repeated")
    arguments = parser.parse_args()
    if min(arguments.jobs, arguments.controls) < 2:
        parser.error("a standard error needs --jobs and --controls of at least 2")
    logging.disable(logging.WARNING)
    print_table(_COLUMNS, measure(arguments.cheat or list(CHEATS), arguments.jobs, arguments.controls))


if __name__ == "__main__":
    main()
