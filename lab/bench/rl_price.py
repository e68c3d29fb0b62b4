"""Calculate the price of GRPO on Qwen3-1.7B in the portable class, with and without tools, on RTX 4090s.

The quote's own functions plan 100 steps of 32 prompts x 8 x 1,024 tokens. The agent has the default limits, and waits
60 s for answers in each step. Each control switches off one thing. The agent's tools are the tests', so use a checkout.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.estimates import memory
from sentinel_market.node.estimates.machines import verifier_seconds
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.utils.errors import ConfigError
from testbed.agents import guess_settings
from testbed.estimates import estimate_job
from testbed.machines import MACHINES, market_of
from testbed.shapes import grpo_request


def agent_request(name: str = "1.7B", **options: Any) -> JobRequest:
    """Return the usual GRPO job as an agent, with the default limits and 60 s of answers in a step."""
    request, agent = grpo_request(name, **options), guess_settings()["sampling"]
    assert request.sampling is not None
    sampling = replace(
        request.sampling,
        environment=agent.environment,
        tool_format=agent.tool_format,
        max_tool_calling_iterations=request.options.max_tool_calling_iterations,
    )
    return replace(request, sampling=sampling, reply_seconds=60)


def _describe(name: str, request: JobRequest) -> list[str]:
    try:
        plan = plan_job(request)
    except ConfigError as refusal:
        print(f"{name}: {refusal}")
        return [name, "refused", "", "", ""]
    spec, workload = plan.spec, plan.workload
    assert workload.sampling is not None
    step = workload.stepping_seconds(spec) / spec.training.steps
    paid = verifier_seconds(spec, workload.verifier)
    return [name, str(estimate_job(request, plan)), str(workload.sampling.wave_size), f"{step:.0f}", f"{paid:.0f}"]


def main() -> None:
    """Print the table in Markdown."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    job, agent = grpo_request("1.7B", compute_class="portable"), agent_request(compute_class="portable")
    without_graphs = market_of(MACHINES["24gb"].model_copy(update={"graphs_failed": True}))
    slow_job = replace(job, market=without_graphs)
    long_limit = replace(job.options, step_seconds=plan_job(slow_job).spec.rounds.step_seconds)

    rows = [_describe("one turn", job)]
    with patch.object(memory, "_stored_code_bytes", return_value=1 << 40):
        rows.append(_describe("without room for the weights' codes", job))
    rows.append(_describe("with a time limit that assumes no graphs", replace(job, options=long_limit)))
    rows.append(_describe("on cards whose graphs fail", slow_job))
    rows.append(_describe("agent", agent))
    rows.append(_describe("agent without waits", replace(agent, reply_seconds=0)))
    rows.append(
        _describe("agent with 5 replies", agent_request(compute_class="portable", max_tool_calling_iterations=5))
    )
    with patch.object(SamplingSection, "max_wave_positions", property(lambda own: own.max_turns * own.max_tokens)):
        rows.append(_describe("agent without the cap", agent))
    rows.append(_describe("agent in a native class", agent_request()))
    print_table(("job", "quote", "wave", "step, s", "the verifier's paid time, s"), rows)


if __name__ == "__main__":
    main()
