"""Do the real programs reach the quote's speed? Measure the share of its cards' speed that a swarm keeps.

Each job has the quote's plan for the native class, for full training of 1.1B. It runs as a
`lab.bench.scale_model`, which needs SeaweedFS. A short run starts without open draws, so the table also has the draws
that are open at its end, and a simulation of the whole job.

Compressed time magnifies every wait for a core. On a busy machine, run it with real-time priority (`chrt -r 1`).
"""

from __future__ import annotations

import argparse
import json
import logging
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

from lab.bench.scale_model import ScaleModel, Trace, run_model
from lab.bench.swarm_price import ideal_seconds, make_scaling_request, simulate_seconds, spread_paces
from lab.harness.tables import print_table
from sentinel_market.node.estimates.deterrence import relies_on_slash
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.utils.amounts import TEST_CURRENCY

_NUM_SIMULATIONS: Final = 5


@dataclass(frozen=True)
class Case:
    """A job, and the paces of its workers.

    Attributes:
        round_seconds: The real time to which a round's stated time is compressed.
    """

    make_request: Callable[[], JobRequest]
    paces: Sequence[float]
    round_seconds: int


CASES: Final = {
    "1": Case(partial(make_scaling_request, 1), [1.0], round_seconds=20),
    "4": Case(partial(make_scaling_request, 4), spread_paces(4), round_seconds=40),
    "16": Case(partial(make_scaling_request, 16), spread_paces(16), round_seconds=105),
    "64": Case(partial(make_scaling_request, 64), spread_paces(64), round_seconds=90),
    # Here all take only as many steps as the slowest card can.
    "control": Case(
        partial(make_scaling_request, 16, local_steps=47, round_seconds=1795), spread_paces(16), round_seconds=40
    ),
}


@dataclass(frozen=True, kw_only=True)
class Result:
    """The figures of a run, at full size.

    Attributes:
        speed, combined_speed: The tokens a second of the swarm, and of its cards if they did nothing but steps.
        price: The quote's price of a billion tokens.
        details: Further columns of the table, by their titles.
    """

    case: str
    speed: float
    combined_speed: float
    price: float
    details: dict[str, str]


def measure(name: str, rounds: int) -> Result:
    """Run a case for this many rounds after the first two."""
    case = CASES[name]
    request = case.make_request()
    plan = plan_job(request)
    terms = plan_terms(plan, request.options, request.market)
    model = ScaleModel(plan, time_scale=plan.spec.rounds.seconds / case.round_seconds)
    trace = run_model(model, case.paces, rounds=rounds)

    training = plan.spec.training
    step_tokens = training.batch_size * plan.spec.model.seq_len
    price = total_cost(terms, terms.opening_price, request.market.fee_bps) / 10**TEST_CURRENCY.decimals
    return Result(
        case=name,
        speed=trace.steps_per_second(range(len(case.paces))) * step_tokens,
        combined_speed=sum(case.paces) * step_tokens / model.step_seconds,
        price=price * 1e9 / (training.steps * step_tokens),
        details=_list_details(model, trace),
    )


def _list_details(model: ScaleModel, trace: Trace) -> dict[str, str]:
    plan, spec = model.plan, model.plan.spec
    audits, replicas = spec.verification, spec.parallelism.replicas
    details = {
        "quoted": f"{ideal_seconds(plan) / plan.seconds:.2f}",
        "step, s": f"{model.step_seconds:.1f}",
        "time scale": f"{model.time_scale:.3g}",
        "round, s": f"{fmean(traced.seconds for traced in trace.measured):,.0f} for {spec.rounds.seconds:,}",
    }
    if not relies_on_slash(spec):
        return details
    paid = [work for traced in trace.rounds for work in traced.work]
    expected = sum(min(1, work.steps * audits.num_audits * replicas / model.spec.training.steps) for work in paid)
    open_steps = [work.steps for work in trace.draws if work.newest_update not in trace.passed]
    simulated = fmean(simulate_seconds(plan, seed) for seed in range(_NUM_SIMULATIONS))
    return details | {
        "whole job, simulated": f"{ideal_seconds(plan) / simulated:.2f}",
        "lag, draws a slot": f"{audits.lag}, {audits.num_audits}",
        "draws (expected)": f"{len(trace.draws)} ({expected:.1f})",
        "votes waited, s": f"{sum(traced.waited for traced in trace.measured):,.0f}",
        "open at the end": f"{len(open_steps)}, {sum(open_steps) * model.step_seconds:,.0f} s",
        "late": str(replicas * len(trace.rounds) - len(paid)),
        "flagged": str(sum(traced.num_flagged for traced in trace.measured)),
        "left out": str(sum(traced.num_left_out for traced in trace.rounds)),
    }


def _print_results(results: Sequence[Result]) -> None:
    titles = list(dict.fromkeys(title for result in results for title in result.details))
    rows = []
    for result in results:
        row = [
            result.case,
            f"{result.speed:,.0f}",
            f"{result.price:.1f}",
            f"{result.speed / result.combined_speed:.3f}",
        ]
        rows.append(row + [result.details.get(title, "") for title in titles])
    print_table(("case", "tokens/s", "price of 1B", "kept", *titles), rows)


def main() -> None:
    """Print one row for each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="*", choices=list(CASES), default=list(CASES))
    parser.add_argument("--rounds", type=int, default=12, help="the rounds to measure, after the first two")
    parser.add_argument("--results", type=Path, help="add the runs to this JSONL file, and show all that it has")
    arguments = parser.parse_args()
    logging.basicConfig(format="%(asctime)s %(threadName)s: %(message)s")
    logging.getLogger("lab").setLevel(logging.INFO)

    results = [measure(name, arguments.rounds) for name in arguments.cases]
    if arguments.results:
        with arguments.results.open("a") as file:
            file.writelines(json.dumps(asdict(result)) + "\n" for result in results)
        results = [Result(**json.loads(line)) for line in arguments.results.read_text().splitlines()]
    _print_results(results)


if __name__ == "__main__":
    main()
