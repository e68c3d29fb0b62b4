"""How much of a GPU's speed does a worker keep on a home link?

Steps and audits sleep until they take as long as on a GPU. The rest runs for real: quantizing, the optimizer,
digests, the upload, the verifier's checks and the records. In a pipeline so do the schedule, the codecs and the
transfers between the stages; `lab.bench.paced_pipeline` describes its model. `SwarmCase` says how a swarm is scaled.
"""

from __future__ import annotations

import argparse
import math
import statistics
import time
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise

from lab.bench.link import Link
from lab.bench.paced_pipeline import FORWARD_SECONDS, SCALE, TOKENS, TRAINED, WIDTH
from lab.bench.programs import VERIFIER, make_model, make_spec, run_job
from lab.bench.swarm_price import make_swarm_request
from sentinel_market.node.estimates.workload import downlink
from sentinel_market.protocol.job import RoundsSection, VerificationSection
from sentinel_market.protocol.listing import Machine
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.request import JobPlan
from sentinel_market.train.config.hardware import MAX_RATE

_REPLICAS = 4
_BATCH_SIZE = 64
_SIZE_SCALE = 1000


@dataclass(frozen=True, kw_only=True)
class PaceCase:
    """A job to measure. `trained` counts its trainable parameters, and `pace` is in seconds a step."""

    trained: int
    pace: float
    round_steps: int
    rounds: int


@dataclass(frozen=True, kw_only=True)
class PipelineCase:
    """A pipeline with the pace of a 70B model. Rates are in Mbit/s, and `steps` are measured after a first one."""

    stages: int
    up: float
    down: float
    steps: int
    microbatches: int = 32


@dataclass(frozen=True, kw_only=True)
class SwarmCase:
    """Full training of 0.6B on RTX 4090s, as the quote plans it, but with one draw a slot in so short a job.

    The model is `_SIZE_SCALE` times smaller. Steps, audits and transfers are `time_scale` times shorter. Round trips,
    polls and the chain are not, so they count that many times. The hosts' work on the parameters shrinks with the
    model, so its calculated time is added.

    Attributes:
        verifier_rate: The verifier's link in both directions, in bits a second. With None it has a home link too.
        is_whole: Whether the job runs to its end. Otherwise it is long, and only `rounds` of it are run.
    """

    local_steps: int
    time_scale: int
    rounds: int
    verifier_rate: int | None = None
    is_whole: bool = False


CASES: dict[str, PaceCase | PipelineCase | SwarmCase] = {
    "11M": PaceCase(trained=11_000_000, pace=2.2, round_steps=6, rounds=10),
    "42M": PaceCase(trained=42_000_000, pace=5.3, round_steps=5, rounds=10),
    "70B/2": PipelineCase(stages=2, up=20, down=100, steps=3),
    "70B/4": PipelineCase(stages=4, up=100, down=500, steps=5),
    "0.6B": SwarmCase(local_steps=300, time_scale=25, rounds=6, is_whole=True),
    "0.6B/gigabit": SwarmCase(local_steps=300, time_scale=8, rounds=2, verifier_rate=10**9),
    "0.6B/synchronous": SwarmCase(local_steps=1, time_scale=8, rounds=2, verifier_rate=10**9),
}
HOME_LINK = partial(Link, up=20, down=100, round_trip=0.1)


def measure(case: PaceCase) -> str:
    """Return a line with the share of the pace that the workers keep."""
    model = make_model(case.trained)
    measured_steps = case.rounds * case.round_steps
    rounds = RoundsSection(steps=case.round_steps, checkpoint_steps=1000)
    spec = make_spec(model, rounds=rounds, num_audits=min(20, measured_steps // 5), steps=measured_steps + 1)
    with run_job(spec, pace=case.pace, worker_link=HOME_LINK) as running:
        job = running.wait_until(lambda job: job.has_ended)
        starts = running.read_times("worker-0")
        flags = running.network.get_log_file(VERIFIER).read_text().count("flagged by the EMA check")
        uploaded = running.links["worker-0"].up.total_bytes
    share = (len(starts) - 1) * case.pace / (starts[-1] - starts[0])
    usual_step = statistics.median(later - start for start, later in pairwise(starts))
    return (
        f"{model.trained_in_stage(1) / 1e6:.1f} M trained, {measured_steps} steps, "
        f"{job.rounds} records: {share:.3f} of the pace. The median step keeps {case.pace / usual_step:.3f}, "
        f"and uploads {uploaded / (measured_steps + 1) / 1e6:.2f} MB. The screen flagged {flags} steps."
    )


def measure_pipeline(case: PipelineCase) -> str:
    """Return a line with the share of the pace that the pipeline keeps."""
    model = make_model(TRAINED // SCALE, width=WIDTH // SCALE, seq_len=TOKENS, min_layers=4)
    spec = make_spec(
        model,
        rounds=RoundsSection(steps=2, checkpoint_steps=1000),
        num_audits=1,
        stages=case.stages,
        steps=100,  # The job is left unfinished. In a short one, workers wait for a round record after each step.
        batch_size=case.microbatches,
        activation_bits=4,
    )
    with run_job(
        spec,
        worker_link=partial(Link, up=case.up / SCALE, down=case.down / SCALE, round_trip=0.1),
        chain_link=partial(Link, round_trip=0.1),
    ) as running:
        job = running.wait_until(lambda _: len(running.read_times("worker-0")) > case.steps + 1)
        # The first step is left out, because no update shares the uplink with its tensors.
        durations = [later - start for start, later in pairwise(running.read_times("worker-0")[1:])]
        uploaded = max(link.up.total_bytes for link in running.links.values()) / (case.steps + 1)
    pace = 3 * case.microbatches * FORWARD_SECONDS / case.stages
    return (
        f"{case.stages} stages at {case.up:g}/{case.down:g} Mbit/s, {job.rounds} records: "
        f"{pace / statistics.mean(durations):.3f} of the pace. The steps keep "
        f"{', '.join(f'{pace / seconds:.3f}' for seconds in durations)}. "
        f"At full size a worker uploads up to {SCALE * uploaded / 1e6:.0f} MB a step."
    )


def plan_swarm(case: SwarmCase) -> JobPlan:
    """Return the quote's plan at full size."""
    request = make_swarm_request(
        "0.6B",
        link={},
        verifier_gb=64,
        stages=1,
        replicas=_REPLICAS,
        batch_size=_BATCH_SIZE,
        bits=2,
        local_steps=case.local_steps,
        steps=(case.rounds if case.is_whole else 100) * _REPLICAS * case.local_steps,
    )
    if case.verifier_rate is not None:
        rules, link = request.rules, {"uplink": case.verifier_rate, "max_downlink": case.verifier_rate}
        listed = [
            item.model_copy(update={"machine": item.machine.model_copy(update=link)})
            for item in rules.list_online("verifier")
        ]
        request = replace(request, rules=replace(rules, online=(*listed, *rules.list_online("worker"))))
    plan = plan_job(request)
    return replace(plan, spec=replace(plan.spec, verification=VerificationSection(num_audits=1)))


def measure_swarm(case: SwarmCase) -> str:
    """Return lines with the share of the pace in rounds without an audit, and the quote's error. Times are unscaled."""
    plan, scale = plan_swarm(case), case.time_scale
    workload, training, rounds = plan.workload, plan.spec.training, plan.spec.rounds
    step_seconds = workload.compute_seconds(_BATCH_SIZE) + workload.inner_seconds(workload.worker)
    computing = case.local_steps * step_seconds
    unlimited = {"uplink": MAX_RATE, "max_downlink": None, "round_trip_ms": 0}
    worker, verifier = (machine.model_copy(update=unlimited) for machine in (workload.worker, workload.verifier))
    without_links = replace(workload, hardware=worker, verifier=verifier, chain_seconds=0.0)
    host_seconds = case.local_steps * without_links.pace_seconds(_BATCH_SIZE, training.bits) - computing

    def make_link(machine: Machine) -> Link:
        factor = scale / _SIZE_SCALE / 1e6
        return Link(
            up=machine.uplink * factor, down=downlink(machine) * factor, round_trip=machine.round_trip_ms / 1000
        )

    spec = make_spec(
        make_model(workload.num_trained // _SIZE_SCALE),
        rounds=replace(rounds, seconds=math.ceil(rounds.seconds / scale)),
        num_audits=plan.spec.verification.num_audits,
        replicas=_REPLICAS,
        steps=training.steps,
        local_steps=case.local_steps,
    )
    with run_job(
        spec,
        pace=step_seconds / scale,
        worker_link=partial(make_link, workload.worker),
        verifier_link=partial(make_link, workload.verifier),
        chain_link=partial(Link, round_trip=0.1),
    ) as running:
        job = running.wait_until(
            lambda job: job.has_ended or (not case.is_whole and len(running.read_times("worker-0")) > case.rounds)
        )
        ended_at, starts, audits = time.monotonic(), running.read_times("worker-0"), running.read_times(VERIFIER)
    assert job.recorded_steps == (job.rounds - 2) * _REPLICAS * case.local_steps, "a replica has missed a round"
    quiet = [scale * (end - start) for start, end in pairwise(starts) if not any(start < at < end for at in audits)]
    quoted = case.local_steps * workload.pace_seconds(_BATCH_SIZE, training.bits)
    lines = [
        f"{case.local_steps} local steps of {step_seconds:.2f} s, and {host_seconds:.0f} s on the hosts (calculated).",
        f"The quote has a round of {quoted:.0f} s, which keeps {computing / quoted:.3f} of the pace.",
        *(
            f"A round without an audit took {seconds:.0f} s: {computing / seconds:.3f}, "
            f"and {computing / (seconds + host_seconds):.3f} with the hosts."
            for seconds in quiet
        ),
    ]
    if case.is_whole:
        seconds = scale * (ended_at - starts[0]) + case.rounds * host_seconds
        lines.append(
            f"The run took {seconds:.0f} s with {len(audits)} audits, and the quote has {plan.seconds:.0f} s with "
            f"{workload.count_audits(plan.spec) / case.local_steps:.1f}: quote / run is {plan.seconds / seconds:.2f}."
        )
    return "\n".join(lines)


def main() -> None:
    """Print the figures of each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    for name in parser.parse_args().cases:
        case = CASES[name]
        if isinstance(case, SwarmCase):
            print(measure_swarm(case), flush=True)
        else:
            print(measure(case) if isinstance(case, PaceCase) else measure_pipeline(case), flush=True)


if __name__ == "__main__":
    main()
