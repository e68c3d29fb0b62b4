"""Calculate the time and price of a portable 8B fine-tune with a GPU worker and a CPU verifier.

Nothing is trained. The quote's own functions plan the job of `price_table` for calculated listings.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import Any, Final

from lab.bench.price_table import NUM_TOKENS, make_job_request
from lab.harness.machines import MACHINES, market_of
from lab.harness.tables import print_table
from sentinel_market.protocol.listing import Machine
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.train.estimates.workload import count_evaluations
from sentinel_market.utils.amounts import show_amount

MODEL: Final = "Llama-3.1-8B"


def make_mixed_request(verifier: Machine = MACHINES["cpu server"], **options: Any) -> JobRequest:
    """Return the request for the job, on a network whose workers have an RTX 4090."""
    return replace(make_job_request(MODEL, **options), rules=market_of(MACHINES["24gb"], verifier))


def _describe_quote(request: JobRequest) -> tuple[str, ...]:
    plan = plan_job(request)
    terms, training = plan_terms(plan, request.options, request.rules), plan.spec.training
    return (
        plan.spec.compute_class.kind,
        f"{training.steps} of {training.batch_size}, in rounds of {plan.spec.rounds.steps}",
        f"{plan.workload.step_seconds(training.batch_size, training.bits):.0f}",
        f"{plan.workload.audit_seconds(training.batch_size):.0f}",
        f"{plan.workload.count_audits(plan.spec):.0f}",
        f"{count_evaluations(plan.spec.training)} of {training.eval_sequences}",
        f"{plan.seconds / 3600:.1f}",
        show_amount(total_cost(terms, terms.opening_price, request.rules.fee_bps), unit=False),
    )


def main() -> None:
    """Print the table in Markdown."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print(f"One pass of {MODEL} over {NUM_TOKENS:,} tokens on an RTX 4090. Calculated, and not run on a GPU.\n")
    usual_rounds = plan_job(make_job_request(MODEL, compute_class="portable")).spec.rounds.steps
    requests = {
        "RTX 4090": make_job_request(MODEL),
        "RTX 4090, portable": make_job_request(MODEL, compute_class="portable"),
        "CPU of 2 TFLOP/s": make_mixed_request(),
        "the same, with the usual audits": make_mixed_request(num_audits=20, round_steps=usual_rounds),
    }
    columns = ("class", "steps of sequences", "s a step", "s an audit", "audits", "evaluations of sequences")
    rows = ((name, *_describe_quote(request)) for name, request in requests.items())
    print_table(("verifier", *columns, "hours", "price"), rows)


if __name__ == "__main__":
    main()
