"""Measure what the small state of local steps, and updates of 1 bit, cost in learning.

Four replicas of a Llama of 0.56M weights learn Python source code from random weights with Muon. The result of
the fp32 control then goes on with English prose, at a rate at which a step is smaller than a code of the weights.
Both schedules decay to zero. The rounds are those of a local run, with its quantization, merge and loss check.

A case is a state and the bits of an update, such as `small/4`. The state `nearest` is `small` without stochastic
rounding. All cases of a seed start from the same weights, and read the same batches.
"""

import argparse
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from pydoc_data.topics import topics
from typing import Final, cast

import numpy as np
import torch
from torch import Tensor

from lab.bench.learning import Trial, make_spec, measure_loss, train
from lab.harness.local_state import fp32_state, nearest_rounding
from sentinel_market.engine.config.spec import GradientBits, TrainSpec
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.stages.model import StageModel
from testbed.corpus import ByteCorpus, python_sources, small_llama

MODEL: Final = small_llama(dim=128, num_layers=3, num_heads=4, num_kv_heads=4, ffn_dim=256, seq_len=32)
PRETRAINING: Final = Trial(recipe="muon", replicas=4, batch_size=8, local_steps=16, rounds=20, rate=0.006, seed=0)
TUNING: Final = replace(PRETRAINING, rounds=4, rate=2e-5)
CASES: Final = ("fp32/4", "fp32/1", "small/4", "small/1", "nearest/4")
CONTROL: Final = CASES[0]
STATES: Final[Mapping[str, Callable[[], AbstractContextManager[object]]]] = {
    "fp32": fp32_state,
    "small": nullcontext,
    "nearest": nearest_rounding,
}


def load_prose() -> Corpus:
    """Return the topics of Python's `help`, which the pretraining has not read. The last fifth is held out."""
    lines = dict.fromkeys("\n".join(topics.values()).splitlines())  # Several topics share their text.
    tokens = np.frombuffer("\n".join(lines).encode(), dtype=np.uint8)
    split = len(tokens) - len(tokens) // 5
    return ByteCorpus(tokens[:split], tokens[split:]).corpus(MODEL.seq_len)


def plan(trial: Trial) -> TrainSpec:
    """Return the run of a trial, whose rate decays to zero."""
    spec = make_spec(trial)
    return replace(spec, model=MODEL, training=replace(spec.training, min_learning_rate=0.0))


def train_case(case: str, trial: Trial, corpus: Corpus, *, start: Tensor | None, cache: Path | None) -> Tensor:
    """Return the final weights of a case. A file in the folder `cache` keeps them for the next run."""
    state, bits = case.split("/")
    file = cache / f"{state}-{bits}-{trial.rate}-{trial.seed}.pt" if cache else None
    if file and file.exists():
        return cast("Tensor", torch.load(file))
    spec = plan(replace(trial, bits=cast("GradientBits", int(bits))))
    with STATES[state]():
        run = train(StageModel(MODEL), spec, corpus, paces=[1] * trial.replicas, weights=start)
    if file:
        torch.save(run.weights, file)
    return run.weights


def compare_cases(seed: int, arguments: argparse.Namespace) -> Iterator[str]:
    """Yield a line for each run of a seed."""
    model = StageModel(MODEL)
    code = python_sources(4_000_000).corpus(MODEL.seq_len)
    trial = replace(PRETRAINING, seed=seed)
    weights, losses = {}, {}
    for case in (CONTROL, *arguments.pretrain):
        weights[case] = train_case(case, trial, code, start=None, cache=arguments.cache)
        losses[case] = measure_loss(model, weights[case], code, spec=plan(trial))
        yield f"from scratch, {case}: loss {losses[case]:.4f} ({losses[case] - losses[CONTROL]:+.4f})"

    prose = load_prose()
    trial = replace(TUNING, seed=seed)
    first_loss = measure_loss(model, weights[CONTROL], prose, spec=plan(trial))
    gains = {}
    for case in (CONTROL, *arguments.tune):
        tuned = train_case(case, trial, prose, start=weights[CONTROL], cache=arguments.cache)
        loss = measure_loss(model, tuned, prose, spec=plan(trial))
        gains[case] = first_loss - loss
        share = gains[case] / gains[CONTROL]
        yield f"other text, {case}: loss {loss:.4f}, gain {gains[case]:.4f} ({share:.3f} of the control's)"


def main() -> None:
    """Print each result as it comes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--pretrain", nargs="*", choices=CASES[1:], default=["small/4", "small/1"])
    parser.add_argument("--tune", nargs="*", choices=CASES[1:], default=["small/4", "small/1", "nearest/4"])
    parser.add_argument("--cache", type=Path, help="a folder that keeps the trained weights for the next run")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for seed in arguments.seeds:
        for line in compare_cases(seed, arguments):
            print(f"Seed {seed}, {line}", flush=True)


if __name__ == "__main__":
    main()
