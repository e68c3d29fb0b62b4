"""How far honest computations of one frame lie apart: ``python -m lab.bench.tolerance``.

The same stage, input and weights are computed in the ways that an honest machine may take: other threads, kernels and
orders of addition. Beside them stand cheats. Each is held against the fp32 recompute, and judged as a verifier does it,
with the second look in fp64. Exit code 1 when an honest way is convicted, or a cheat passes.

``--recorded FOLDER`` measures a real model, with the last weights of a run of ``sentinel-lab bench real``.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from lab.bench.calibrate import CRITERIA, MARGIN, Sample, calibrate
from lab.bench.recording import MODEL, Recording, corpus_of, real_model
from lab.corpus import small_llama, standard_library
from lab.sim.conditions import TOLERANCES, in_halves, plain_attention, two_threads
from sentinel_market.check.frame import BACKWARD, FORWARD
from sentinel_market.check.tolerance import Tolerance
from sentinel_market.errors import ConfigError
from sentinel_market.evidence.recompute import FrameContent, judge, recompute_frame
from sentinel_market.models.evaluate import build_stages
from sentinel_market.models.init import init_flat
from sentinel_market.models.packing import with_marks
from sentinel_market.models.stage import Stage

NUM_STAGES = 4
ROUNDS = 4
Way = Callable[[Stage, int, torch.Tensor, torch.Tensor], FrameContent]


def compute(stage: Stage, direction: int, x: torch.Tensor, incoming: torch.Tensor) -> FrameContent:
    """The recompute itself."""
    return recompute_frame(stage, job_id=1, step=1, direction=direction, input=x, incoming=incoming)


def within(machine: Callable[[], AbstractContextManager[Any]], way: Way = compute) -> Way:
    """The same on a machine of another kind."""

    def run(stage: Stage, direction: int, x: torch.Tensor, incoming: torch.Tensor) -> FrameContent:
        with machine():
            return way(stage, direction, x, incoming)

    return run


def sequence_at_a_time(stage: Stage, direction: int, x: torch.Tensor, incoming: torch.Tensor) -> FrameContent:
    """B computations of one sequence each."""
    outs, total = [], torch.zeros(64)
    for b in range(x.shape[0]):
        found = compute(stage, direction, x[b : b + 1], incoming[b : b + 1])
        share = x.shape[0] if stage.is_last and direction == BACKWARD else 1  # the mean over B
        if found.output is not None:
            outs.append(found.output / share)
        if found.sketch is not None:
            total += found.sketch / share
    return FrameContent(torch.cat(outs) if outs else None, total if direction == BACKWARD else None)


def in_double(stage: Stage, direction: int, x: torch.Tensor, incoming: torch.Tensor) -> FrameContent:
    """What fp32 is an approximation of."""
    return recompute_frame(stage, job_id=1, step=1, direction=direction, input=x, incoming=incoming, precise=True)


def rounded_once(dtype: torch.dtype) -> Way:
    """Computed right, and sent with fewer digits."""

    def way(stage: Stage, direction: int, x: torch.Tensor, incoming: torch.Tensor) -> FrameContent:
        found = compute(stage, direction, x, incoming)
        # a stage-0 backward has a sketch only: there it is the sketch that loses digits
        if found.output is None:
            return FrameContent(None, None if found.sketch is None else found.sketch.to(dtype).float())
        return FrameContent(found.output.to(dtype).float(), found.sketch)

    return way


def nudged_weights(size: float) -> Way:
    """Weights that are a little off, as after a step that was left out."""

    def way(stage: Stage, direction: int, x: torch.Tensor, incoming: torch.Tensor) -> FrameContent:
        other = Stage(stage.config, stage.stage, stage.num_stages)
        noise = torch.randn(stage.flat.shape, generator=torch.Generator().manual_seed(5))
        other.load_flat(stage.flat + size * noise)
        return compute(other, direction, x, incoming)

    return way


def ways(dtype: torch.dtype) -> tuple[dict[str, Way], dict[str, Way]]:
    """Honest ways and cheats for a job of this dtype."""
    honest: dict[str, Way] = {
        "two threads": within(two_threads),
        "plain attention": within(plain_attention),
        "a sequence at a time": sequence_at_a_time,
        "products in two halves": within(in_halves),
    }
    if dtype is torch.float32:
        honest["double precision"] = in_double
        return honest, {
            "bf16 matrix products": within(partial(torch.autocast, "cpu", dtype=torch.bfloat16)),
            "output rounded to bf16": rounded_once(torch.bfloat16),
            "weights off by 1e-4": nudged_weights(1e-4),
        }
    in_dtype = partial(torch.autocast, "cpu", dtype=dtype)  # as a worker of such a job computes
    return {name: within(in_dtype, way) for name, way in honest.items()}, {
        "output rounded to fp8 (e4m3)": rounded_once(torch.float8_e4m3fn),
        "weights off by 1e-2": nudged_weights(1e-2),
    }


def measure(claimed: FrameContent, reference: FrameContent) -> Sample:
    """The three errors, as ``sentinel_market.check.tolerance`` compares them."""
    relative = element = sketch = None
    if claimed.output is not None and reference.output is not None:
        apart, ref = claimed.output.double() - reference.output.double(), reference.output.double()
        relative = float(apart.norm() / ref.norm())
        element = float(apart.abs().max() / ref.square().mean().sqrt())
    if claimed.sketch is not None and reference.sketch is not None:
        sketch = float((claimed.sketch.double() - reference.sketch.double()).norm() / reference.sketch.double().norm())
    return Sample(relative, element, sketch)


Batch = tuple[torch.Tensor, torch.Tensor]


def small(dim: int, layers: int) -> tuple[list[Stage], list[Batch]]:
    """A small Llama with random weights, and batches of the standard library's text."""
    config = small_llama(dim=dim, num_layers=layers, num_heads=4, num_kv_heads=4, ffn_dim=3 * dim, seq_len=128)
    stages = build_stages(config, [init_flat(config, stage, NUM_STAGES, 0) for stage in range(NUM_STAGES)])
    rows = standard_library().corpus(config.seq_len).train
    return stages, [rows.take([400 * number + 8 * row for row in range(4)]) for number in range(ROUNDS)]


def recorded(run: Recording) -> tuple[list[Stage], list[Batch]]:
    """The model at the end of a recorded run, and batches that it was trained on."""
    rows = corpus_of(run.model, run.data).train
    stages = build_stages(run.model, [flat for flat, _, _ in run.state()[1]])
    return stages, [rows.take([2 * number, 2 * number + 1]) for number in range(ROUNDS)]


def _frames(stages: list[Stage], batches: list[Batch]) -> Iterator[tuple[Stage, int, torch.Tensor, torch.Tensor]]:
    """The arguments of a ``Way`` for all stages and directions."""
    for tokens, targets in batches:
        inputs, incoming = [tokens], targets
        for stage in stages[:-1]:
            inputs.append(with_marks(stage(inputs[-1]).detach(), tokens))
        for stage, x in zip(reversed(stages), reversed(inputs), strict=True):
            yield stage, FORWARD, x, incoming
            yield stage, BACKWARD, x, incoming
            if (gradient := compute(stage, BACKWARD, x, incoming).output) is not None:
                incoming = gradient


def collect(
    stages: list[Stage], batches: list[Batch], named: dict[str, Way], tolerance: Tolerance
) -> tuple[dict[str, list[Sample]], dict[str, list[float]]]:
    """For each way and frame: its errors, and error over limit at the better of both looks. Above 1 it is convicted."""
    samples, reaches = defaultdict(list), defaultdict(list)
    for frame in _frames(stages, batches):
        reference, precise = compute(*frame), in_double(*frame)
        for name, way in named.items():
            claimed = way(*frame)
            looks = (judge(claimed, reference, tolerance, second)[1] for second in (None, precise))
            samples[name].append(measure(claimed, reference))
            reaches[name].append(min(max(one.error_e6 / one.limit_e6 for one in look) for look in looks))
    return samples, reaches


def _cell(samples: list[Sample], name: str, pick: Callable[[list[float]], float]) -> str:
    values = [value for one in samples if (value := getattr(one, name)) is not None]
    return f"{pick(values):.1e}" if values else "-"


def report(
    samples: dict[str, list[Sample]], reaches: dict[str, list[float]], cheats: set[str], calibrated: Tolerance
) -> tuple[str, bool]:
    """A Markdown table of the largest honest errors and the smallest of cheats, and whether all were judged right."""
    lines = ["| way | relative | largest element / rms | sketch | error / limit | convicted |", "|---" * 6 + "|"]
    accused = passed = 0
    for name, found in reaches.items():
        pick, convicted = min if name in cheats else max, sum(one > 1 for one in found)
        errors = " | ".join(_cell(samples[name], criterion, pick) for criterion in CRITERIA)
        label = f"cheat: {name}" if name in cheats else name
        lines.append(f"| {label} | {errors} | {pick(found):.2g} | {convicted} of {len(found)} |")
        accused += 0 if name in cheats else convicted
        passed += len(found) - convicted if name in cheats else 0
    limits = " | ".join(f"{getattr(calibrated, f'{name}_e6') / 1e6:.0e}" for name in CRITERIA)
    lines.append(f"| **calibrated** | {limits} | | |")
    lines.append(f"{accused} honest frames would be convicted; {passed} cheated frames would pass")
    return "\n".join(lines), not accused and not passed


def main(arguments: list[str] | None = None) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dim", type=int, default=64)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--dtype", choices=sorted(TOLERANCES), default="float32")
    parser.add_argument("--margin", type=int, default=MARGIN, help="how far above honest noise the tolerance must lie")
    parser.add_argument("--recorded", type=Path, metavar="FOLDER")
    parser.add_argument("--model", default=MODEL, help="the model of the recorded runs")
    parser.add_argument("--run", type=int, default=0, help="which recorded run")
    args = parser.parse_args(arguments)
    torch.set_num_threads(1)
    honest, cheats = ways(getattr(torch, args.dtype))
    if args.recorded is None:
        stages, batches = small(args.dim, args.layers)
    else:
        stages, batches = recorded(Recording(real_model(args.model), args.recorded, args.run))
    samples, reaches = collect(stages, batches, honest | cheats, TOLERANCES[args.dtype])
    try:
        found = calibrate([one for name in honest for one in samples[name]], margin=args.margin)
    except ConfigError as error:
        parser.error(f"{error}; or take a smaller --margin")
    text, holds = report(samples, reaches, set(cheats), found)
    sys.stdout.write(text + "\n")
    return 0 if holds else 1


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
