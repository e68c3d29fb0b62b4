"""Does the EMA check flag a lie of the first or the last stage of SmolLM2-135M at that stage, and how soon?

One honest run on chats is recorded. A trial falsifies one end's tensors from some step on, and screens them until the
liar is flagged. A lie that passes enters the baselines, but the weights follow the honest run.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final, NamedTuple
from unittest import mock

import torch

from lab.attacks.updates import PAPER_ATTACKS, TensorHistory
from lab.harness.tables import print_table
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.step import Update
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.ema_check import WARMUP_VALUES, run_ema_check, update_baselines
from sentinel_market.verification.ema_metrics import METRICS, Baseline, TensorStream
from sentinel_market.verification.pipeline_metrics import Pipeline, PipelineInputs
from sentinel_market.verification.token_table import TokenTable
from testbed.pipeline import apply_claims, build_stages, compute_claims, load_batch
from testbed.workloads import Workload, commands_workload, tiny_workload

TRIAL_STEPS: Final = 5
FIRST_TRIAL: Final = WARMUP_VALUES + 1
"""The index of the first step in which all metrics have thresholds."""
TRIAL_INTERVAL: Final = 10

Baselines = dict[TensorStream, Baseline]


class RecordedStep(NamedTuple):
    """An honest step, and the baselines before it."""

    inputs: PipelineInputs
    updates: Sequence[Update]
    baselines: Baselines


def train(workload: Workload, num_stages: int) -> Iterator[tuple[PipelineInputs, list[StepClaim]]]:
    """Yield the inputs and the claims of each step of an honest run."""
    config = workload.config
    stages = build_stages(workload.section, num_stages)
    pipeline = Pipeline(stages, config, seed=config.seed)
    checkpoints = [Checkpoint.initial(stage, config.seed) for stage in stages]
    for index in range(config.steps):
        batch = load_batch(workload.corpus.train, index, config)
        claims = compute_claims(stages, checkpoints, batch, config=config)
        yield PipelineInputs.from_claims(pipeline, claims), claims
        checkpoints = apply_claims(stages, checkpoints, claims, config=config)


def record_run(workload: Workload, num_stages: int) -> list[RecordedStep]:
    """Train honestly, and print the false alarms and the range of each end's metric."""
    steps = []
    baselines: Baselines = {}
    values: dict[str, list[float]] = {"token_cosine": [], "target_cosine": []}
    num_flagged = 0
    for inputs, claims in train(workload, num_stages):
        updates = [claim.update for claim in claims]
        # The trials need no weight gradients.
        steps.append(RecordedStep(inputs, [replace(update, gradient=None) for update in updates], baselines))
        result = run_ema_check(baselines, updates, inputs=inputs)
        baselines = update_baselines(baselines, result.observations)
        if result.flags:
            num_flagged += 1
            print(f"step {len(steps)}: {result.flags[0]}", flush=True)
        for observation in result.observations:
            for name in values.keys() & observation.metrics.keys():
                values[name].append(observation.metrics[name])
    print(f"{num_flagged} of {len(steps) - WARMUP_VALUES} honest steps after the warm-up have a flag")
    for name, honest in values.items():
        print(f"honest {name}: {min(honest):.2f} to {max(honest):.2f}")
    return steps


def count_steps_to_flag(steps: Sequence[RecordedStep], start: int, stream: TensorStream, attack: str) -> int | None:
    """Return in which step of an attack, from 1, its own tensor is flagged, or None after `TRIAL_STEPS`."""
    honest = [getattr(step.updates[stream.stage].outputs[0], stream.kind) for step in steps]
    baselines = steps[start].baselines
    for index in range(start, start + TRIAL_STEPS):
        # Chats differ in length, so an attack that reuses earlier tensors crops the longer ones.
        length = honest[index].shape[1]
        history = [tensor[:, :length] for tensor in honest[: index + 1]]
        false = PAPER_ATTACKS[attack](honest[index], TensorHistory(history=history))
        updates = list(steps[index].updates)
        output = replace(updates[stream.stage].outputs[0], **{stream.kind: false})
        updates[stream.stage] = replace(updates[stream.stage], outputs=(output,))
        result = run_ema_check(baselines, updates, inputs=steps[index].inputs)
        if any(flag.stream == stream for flag in result.flags):
            return index - start + 1
        # The other stages have not computed from the lie, so only the liar's own baseline learns it.
        own = [observation for observation in result.observations if observation.stream == stream]
        baselines = steps[index + 1].baselines | {stream: update_baselines(baselines, own)[stream]}
    return None


def print_trials(steps: Sequence[RecordedStep]) -> None:
    """Print the trials of each attack at both ends, with all metrics and without each metric of that end."""
    last_stage = len(steps[0].updates) - 1
    ends = {
        TensorStream(0, "activation"): ["token_cosine"],
        TensorStream(last_stage, "input_gradient"): ["target_cosine", "coherence"],
    }
    starts = range(FIRST_TRIAL, len(steps) - TRIAL_STEPS, TRIAL_INTERVAL)

    def list_delays(stream: TensorStream, attack: str, without: str = "") -> list[int]:
        metrics = {name: metric for name, metric in METRICS.items() if name != without}
        with mock.patch.dict(METRICS, metrics, clear=True):
            delays = [count_steps_to_flag(steps, start, stream, attack) for start in starts]
        return [delay for delay in delays if delay is not None]

    for stream, names in ends.items():
        rows = []
        for attack in PAPER_ATTACKS:
            delays = list_delays(stream, attack)
            counts_without = [len(list_delays(stream, attack, name)) for name in names]
            rows.append([attack, f"{len(delays)} of {len(starts)}", max(delays, default=""), *counts_without])
        columns = [f"without {name}" for name in names]
        print_table((f"attack of stage {stream.stage}", "flagged", "latest step", *columns), rows)


@contextmanager
def _time_pipeline_metrics() -> Iterator[list[float]]:
    """Collect the CPU seconds of each call that `pipeline_metrics` and the coherence add."""
    seconds: list[float] = []

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            began = time.process_time()
            result = function(*arguments, **options)
            seconds.append(time.process_time() - began)
            return result

        return call

    with ExitStack() as stack:
        for owner, name in ((PipelineInputs, "extend_summary"), (TokenTable, "compare"), (TokenTable, "update")):
            stack.enter_context(mock.patch.object(owner, name, timed(getattr(owner, name))))
        coherence = replace(METRICS["coherence"], compute=timed(METRICS["coherence"].compute))
        stack.enter_context(mock.patch.dict(METRICS, coherence=coherence))
        yield seconds


def print_cost(name: str, workload: Workload, num_stages: int) -> None:
    """Print the CPU time of those metrics against that of replaying the same steps, and the honest checksums."""
    baselines: Baselines = {}
    checksums = []
    replay_seconds = 0.0
    with _time_pipeline_metrics() as seconds:
        for inputs, claims in train(workload, num_stages):
            result = run_ema_check(baselines, [claim.update for claim in claims], inputs=inputs)
            baselines = update_baselines(baselines, result.observations)
            checksums += [seen.metrics["checksum"] for seen in result.observations if "checksum" in seen.metrics]
            began = time.process_time()
            for stage, claim in zip(inputs.pipeline.stages, claims, strict=True):
                audit_claim(stage, claim, workload.config)
            replay_seconds += time.process_time() - began
    print(f"{name}: the metrics take {sum(seconds) / replay_seconds:.1%} of a replay's CPU time")
    if checksums:
        print(f"{name}: the lowest of {len(checksums)} honest checksums is {min(checksums):.3f}")


def main() -> None:
    """Run the measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stages", type=int, default=4)
    parser.add_argument("--steps", type=int, default=108)
    parser.add_argument("--seed", type=int, default=2)
    parser.add_argument("--cost", action="store_true", help="measure only the CPU time of the metrics, in a few steps")
    arguments = parser.parse_args()
    torch.manual_seed(arguments.seed)
    with class_settings(1):
        if not arguments.cost:
            print_trials(record_run(commands_workload(arguments.steps, seed=arguments.seed), arguments.stages))
            return
        print_cost("SmolLM2, LoRA", commands_workload(3), arguments.stages)
        print_cost("SmolLM2, all weights", commands_workload(3, method="full"), arguments.stages)
        print_cost("a Llama of width 32", tiny_workload(20), arguments.stages)


if __name__ == "__main__":
    main()
