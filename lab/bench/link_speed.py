"""For what share of a step do the stages of an 8B pipeline compute, over home links?

Five real workers, a verifier, a coordinator and a chain run one replica. Each worker is behind a link of 20 Mbit/s up,
100 down and a round trip of 50 ms. A step has 163,840 tokens, whose tensors pass through the real codec at 4 bits.
No stage computes: each sleeps as long as the quote says that an RTX 4090 takes for the largest stage.

A stage is *busy* during its passes and its optimizer. It *computes* for less than that if the passes wait for their
streamed layers. The share of a round is calculated from the measured step, and from the quote's steps in a round and
its times for the updates and the record.

The run `control` has no links, and shows what this machine's CPU costs. The quote assumes that a stage keeps every
forward pass until its backward pass. In the run `recompute`, it keeps only those that it has planned memory for, and
sleeps again for the others. That time counts as neither busy nor computing.
"""

import argparse
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from lab.bench.paced_stage import STEP_MARK
from lab.bench.programs import VERIFIER, make_spec, post_job
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.architecture import with_architecture, with_narrow_boundaries
from sentinel_market.estimates.step_time import loading_seconds
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.limits import MAX_ROUND_SECONDS, StorageCaps
from sentinel_market.submitter.quoting.job_time import JobWorkload
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.utils.errors import FatalError
from testbed.corpus import python_sources
from testbed.job_requests import CONFIGS, SEQ_LEN, llama_config, make_large_request
from testbed.machines import MACHINES
from testbed.network import WITHOUT_FEES, LabNetwork
from testbed.ports import find_free_port
from testbed.shaping_proxy import ShapingProxy

STAGES: Final = 5
STEP_TOKENS: Final = 163_840
WIDTH: Final = CONFIGS["8B"]["hidden_size"]
HOME_PC: Final = MACHINES["24gb"].model_copy(update={"host_bytes": 16 * 10**9, "round_trip_ms": 50})
RUNS: Final = ("links", "recompute", "control")
_REPLICAS: Final = 6
"""The quoted job has 30 workers. The verifier's time for a record grows with their number."""
_RELAY_GB: Final = 200
_MAX_WAIT_SECONDS: Final = 1800


def make_pipeline_request(name: str, channels: int, **options: Any) -> JobRequest:
    """Return the request to pretrain a model in pipelines of home PCs, with this many channels between the stages."""
    options |= {"batch_size": STEP_TOKENS // SEQ_LEN, "activation_bits": 4, "compute_class": "native"}
    request = make_large_request(name, HOME_PC, stages=STAGES, replicas=_REPLICAS, **options)
    if channels < request.model.dim:
        request = replace(request, model=with_narrow_boundaries(request.model, channels, STAGES))
    caps = StorageCaps(max_relay_bytes=_RELAY_GB * 10**9)
    return replace(request, market=replace(request.market, caps=caps))


def plan_quote(channels: int) -> JobPlan:
    """Return the plan of the true job, with this many channels between its stages."""
    return plan_job(make_pipeline_request("8B", channels))


def all_passes_seconds(workload: JobWorkload) -> float:
    """Return the time of all passes of a step. A streamed stage copies its layers while it computes."""
    return max(workload.compute_seconds, loading_seconds(workload.stepping.streaming))


def make_stand_in(quoted: JobSpec, channels: int) -> JobSpec:
    """Return a job of a small model, whose stages exchange tensors of the same number and size as the quoted job's."""
    config = llama_config(channels, 64, layers=STAGES, heads=1, num_key_value_heads=1, head_dim=16, vocab_size=256)
    model = with_architecture(ModelSection(name="stand-in", method="full", seq_len=SEQ_LEN), config)
    rounds = RoundsSection(steps=100, seconds=MAX_ROUND_SECONDS, step_seconds=1800, timeout_seconds=1800)
    training = quoted.training
    return make_spec(
        model,
        rounds=rounds,
        stages=STAGES,
        steps=rounds.steps,
        batch_size=training.batch_size,
        microbatch_size=training.microbatch_size,
        activation_bits=training.activation_bits,
        bits=training.bits,
    )


def list_pace_flags(workload: JobWorkload) -> list[str]:
    """Return the flags that make `paced_stage` as slow as the quote's largest stage."""
    stepping = workload.stepping
    microbatch_seconds = all_passes_seconds(workload) / workload.spec.training.num_microbatches
    forward = microbatch_seconds / stepping.num_passes
    return [
        f"--forward={forward}",
        f"--backward={microbatch_seconds - forward}",
        f"--optimizer={stepping.inner_seconds()}",
        f"--group={stepping.streaming.group if stepping.streaming else 1}",
    ]


def time_steps(plan: JobPlan, channels: int, *, num_steps: int, run: str) -> list[float]:
    """Run the stand-in of a job, and return the seconds of its first steps. `run` is one of `RUNS`."""
    spec, worker = make_stand_in(plan.spec, channels), plan.workload.worker
    has_links = run != "control"
    flags = list_pace_flags(plan.workload) + (["--recompute"] if run == "recompute" else [])
    port = find_free_port()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        link = {"uplink": worker.uplink, "downlink": worker.downlink, "round_trip": worker.round_trip_ms / 1000}
        proxies = [stack.enter_context(ShapingProxy(port, **link)) for _ in range(STAGES if has_links else 0)]
        options = {**WITHOUT_FEES, "port": port, "max_relay_gb": _RELAY_GB}  # All channels exceed the default relay.
        network = stack.enter_context(LabNetwork(directory, options=options))
        post_job(network, spec, python_sources().corpus(SEQ_LEN).to_bytes())
        network.start_program(VERIFIER, ["lab.bench.paced_stage", "verifier", VERIFIER], num_peers=STAGES)
        stack.callback(network.kill, VERIFIER)
        for stage in range(STAGES):
            name = f"worker-{stage}"
            network.add_staked_party(name)
            command = ["lab.bench.paced_stage", "worker", name, *flags]
            environment = {"SENTINEL_COORDINATOR": proxies[stage].url if has_links else network.url}
            network.start_program(name, command, num_peers=STAGES, environment=environment)
            stack.callback(network.kill, name)  # A worker that is asked to stop would finish its round.
        starts = [_wait_for_step(network, step) for step in range(1 + num_steps)]
    return [end - start for start, end in pairwise(starts)]


def _wait_for_step(network: LabNetwork, step: int) -> float:
    """Return the monotonic time at which the first stage begins a step."""
    deadline = time.monotonic() + _MAX_WAIT_SECONDS
    while time.monotonic() < deadline:
        lines = network.get_log_file("worker-0").read_text().splitlines()
        starts = [float(line.removeprefix(STEP_MARK)) for line in lines if line.startswith(STEP_MARK)]
        if step < len(starts):
            return starts[step]
        network.require_alive()
        time.sleep(1)
    raise FatalError(f"step {step} has not begun in {_MAX_WAIT_SECONDS} seconds")


def list_shares(plan: JobPlan, step_seconds: float) -> list[str]:
    """Return the shares of a step in which a stage is busy and in which it computes, and the latter of a round."""
    workload, rounds = plan.workload, plan.spec.rounds
    optimizer = workload.stepping.inner_seconds()
    busy, computing = all_passes_seconds(workload) + optimizer, workload.compute_seconds + optimizer
    round_seconds = rounds.steps * step_seconds + workload.exchange_seconds + workload.record_seconds(_REPLICAS)
    shares = busy / step_seconds, computing / step_seconds, rounds.steps * computing / round_seconds
    return [f"{share:.1%}" for share in shares]


def measure(channels: Sequence[int], runs: Sequence[str], num_steps: int) -> Iterator[list[object]]:
    """Yield the quote's row for each number of channels, and then a row for each run."""
    for count in channels:
        plan = plan_quote(count)
        quoted = plan.workload.step_seconds
        yield [count, "the quote", "1", "", *list_shares(plan, quoted)]
        for run in runs:
            seconds = time_steps(plan, count, num_steps=num_steps, run=run)
            mean, spread = fmean(seconds), f"{min(seconds) / quoted:.2f} to {max(seconds) / quoted:.2f}"
            yield [count, run, f"{mean / quoted:.2f}", spread, *list_shares(plan, mean)]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--channels", type=int, nargs="+", default=[WIDTH // 16, WIDTH], help="the boundary's widths")
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS, help="the runs for each width")
    parser.add_argument("--steps", type=int, default=4, help="the steps of a run")
    arguments = parser.parse_args()
    header = ("channels", "run", "step over quote", "range", "busy", "computing", "computing in a round (calculated)")
    print_table(header, measure(arguments.channels, arguments.runs, arguments.steps))


if __name__ == "__main__":
    main()
