"""Late in a job, which cheats does the EMA check find alone, if five flags ban a worker as in the SENTINEL paper?

A pipeline swarm trains honestly for 100 rounds, and each trial goes on from a copy of it. Nothing is drawn or replayed.
A flagged step enters neither the baselines nor the merge, and an honest worker replaces a banned one at once.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean
from typing import Final, NamedTuple
from unittest import mock

import torch

from lab.attacks.swarm import SwarmCheat
from lab.attacks.updates import HISTORY_SIZE, PAPER_ATTACKS, PIPELINE_KINDS
from lab.bench.paper_jobs import SEQ_LEN, Setup
from lab.harness.tables import print_table
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.checkpoint import Checkpoint, apply_gradient
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.step import Update, compute_pipeline_updates
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.gradient import present_tensors
from sentinel_market.verification.ema_check import FALSE_ALARMS_PER_ROUND, run_ema_check, update_baselines
from sentinel_market.verification.ema_metrics import METRICS, Baseline, TensorStream
from sentinel_market.verification.pipeline_metrics import Pipeline, PipelineInputs
from testbed.corpus import standard_library
from testbed.scripted_job import LocalStage

STRIKES: Final = 5
"""A worker is banned once this many of its steps are flagged. No strike is forgiven."""
WARMUP_ROUNDS: Final = 100
ATTACK_ROUNDS: Final = 12
HONEST_ROUNDS: Final = 50
SETUP: Final = Setup(stages=4, replicas=4, rounds=200)


class Worker(NamedTuple):
    """A place in the swarm."""

    replica: int
    stage: int


PLACES: Final[Mapping[str, tuple[Sequence[Worker], Sequence[str]]]] = {
    "middle": ((Worker(1, 1), Worker(2, 2)), PIPELINE_KINDS),
    "first": ((Worker(0, 0),), ("activation",)),
    "last": ((Worker(3, 3),), ("input_gradient",)),
    "weights": ((Worker(0, 0), Worker(1, 1), Worker(3, 3)), ("gradient",)),
}
"""The cheats of a trial, who are a quarter of their stages, and the kinds of tensor that they can falsify."""


@dataclass
class State:
    """All that changes in a job.

    Attributes:
        sent: The honest tensors that each worker has sent in the warm-up, by their kind. Some attacks reuse them.
        strikes: The flagged steps of each worker after the warm-up.
        banned: The round after the warm-up, from 1, in which each worker was banned.
        num_flagged: The flagged steps in each round.
    """

    checkpoints: list[Checkpoint]
    baselines: dict[TensorStream, Baseline] = field(default_factory=dict)
    sent: dict[tuple[Worker, str], list[torch.Tensor]] = field(default_factory=dict)
    strikes: Counter[Worker] = field(default_factory=Counter)
    banned: dict[Worker, int] = field(default_factory=dict)
    num_flagged: list[int] = field(default_factory=list)


class Swarm:
    """A synchronous swarm of a tiny Llama, which learns Python source code from random weights."""

    def __init__(self, seed: int) -> None:
        self._corpus = standard_library().corpus(SEQ_LEN)
        self._spec = replace(SETUP, seed=seed).make_spec(self._corpus)
        self._config = training_config(self._spec)
        self._stages = [LocalStage(self._spec, stage) for stage in range(SETUP.stages)]
        self._pipeline = Pipeline(self._stages, self._config, seed=seed)
        self.initial = State([Checkpoint.initial(stage, seed) for stage in self._stages])

    def train(self, start: State, num_rounds: int, cheats: Mapping[Worker, SwarmCheat]) -> State:
        """Return the state after more rounds, or as soon as the last cheat is banned. `start` stays as it is."""
        state = deepcopy(start)
        for _ in range(num_rounds):
            cursor = len(state.num_flagged)
            state.num_flagged.append(0)
            accepted = []
            for replica in range(SETUP.replicas):
                for model in self._stages:
                    worker = Worker(replica, model.stage)
                    cheat = None if worker in state.banned else cheats.get(worker)
                    model.lie = (cheat.kind, partial(cheat.falsify, cursor)) if cheat else None
                batch = train_batch(self._spec, self._corpus, replica, cursor)
                weights = [checkpoint.weights for checkpoint in state.checkpoints]
                updates = compute_pipeline_updates(self._stages, weights, batch, config=self._config)
                if cursor < WARMUP_ROUNDS:
                    _remember_tensors(state, replica, updates)
                if _screen(state, replica, updates, PipelineInputs(self._pipeline, batch, weights)):
                    accepted.append(updates)
            self._apply_mean(state, accepted, position=cursor * SETUP.replicas)
            if cheats and cheats.keys() <= state.banned.keys():
                break
        return state

    def _apply_mean(self, state: State, accepted: Sequence[Sequence[Update]], *, position: int) -> None:
        for stage, updates in enumerate(zip(*accepted, strict=True)):
            gradients = [update.gradient.dequantize() for update in updates if update.gradient is not None]
            mean = quantize_gradient(torch.stack(gradients).mean(dim=0), self._config.merged_bits)
            state.checkpoints[stage] = apply_gradient(
                self._stages[stage], state.checkpoints[stage], mean, config=self._config, position=position
            )


def _remember_tensors(state: State, replica: int, updates: Sequence[Update]) -> None:
    for stage, update in enumerate(updates):
        assert update.gradient is not None
        tensors = present_tensors(update.outputs[0]) | {"gradient": update.gradient.dequantize()}
        for kind, tensor in tensors.items():
            key = (Worker(replica, stage), kind)
            state.sent[key] = [*state.sent.get(key, []), tensor][-HISTORY_SIZE:]


def _screen(state: State, replica: int, updates: Sequence[Update], inputs: PipelineInputs) -> bool:
    """Screen a step, deal its strikes, and return whether it is accepted. The warm-up is trusted, as in the paper."""
    ema_result = run_ema_check(state.baselines, updates, inputs=inputs)
    if ema_result.flags:
        state.num_flagged[-1] += 1
    rounds_after_warmup = len(state.num_flagged) - WARMUP_ROUNDS
    if ema_result.flags and rounds_after_warmup > 0:
        for worker in {Worker(replica, flag.stream.stage) for flag in ema_result.flags}:
            state.strikes[worker] += 1
            if state.strikes[worker] == STRIKES:
                state.banned[worker] = rounds_after_warmup
        return False
    target_rate = FALSE_ALARMS_PER_ROUND / SETUP.replicas
    state.baselines = update_baselines(
        state.baselines, ema_result.observations, target_rate=target_rate, num_replicas=SETUP.replicas
    )
    return True


def measure_place(swarm: Swarm, warm: State, place: str) -> None:
    """Run a trial for each attack and kind of tensor, and print the F1 over the workers of all of them."""
    workers, kinds = PLACES[place]
    rows = []
    delays: list[int] = []
    num_wronged = 0
    for kind in kinds:
        for attack in PAPER_ATTACKS:
            cheats = {
                worker: SwarmCheat(attack=attack, kind=kind, first_cursor=0, history=list(warm.sent[worker, kind]))
                for worker in workers
            }
            state = swarm.train(warm, ATTACK_ROUNDS, cheats)
            caught = [state.banned[worker] for worker in workers if worker in state.banned]
            wronged = state.banned.keys() - cheats.keys()
            rows.append([kind, attack, f"{len(caught)} of {len(cheats)}", len(wronged)])
            delays += caught
            num_wronged += len(wronged)
    print_table(("tensor", "attack", "cheats banned", "honest banned"), rows)
    num_cheats = len(rows) * len(workers)
    f1 = 2 * len(delays) / (num_cheats + len(delays) + num_wronged)
    print(
        f"{place}: F1 {f1:.2f}; {len(delays)} of {num_cheats} cheats banned within {max(delays, default=0)} rounds, "
        f"and {num_wronged} honest workers\n",
        flush=True,
    )


def main() -> None:
    """Run the trials."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--place", action="append", choices=list(PLACES), help="the cheats' stages; all by default")
    parser.add_argument("--without", nargs="+", default=[], choices=list(METRICS), help="metrics to switch off")
    arguments = parser.parse_args()
    torch.manual_seed(arguments.seed)
    metrics = {name: metric for name, metric in METRICS.items() if name not in arguments.without}
    with class_settings(1), mock.patch.dict(METRICS, metrics, clear=True):
        swarm = Swarm(arguments.seed)
        warm = swarm.train(swarm.initial, WARMUP_ROUNDS, {})
        honest = swarm.train(warm, HONEST_ROUNDS, {})
        print(
            f"False alarms in a round: {fmean(warm.num_flagged):.2f} in the first {WARMUP_ROUNDS} rounds, and "
            f"{fmean(honest.num_flagged[WARMUP_ROUNDS:]):.2f} in the next {HONEST_ROUNDS}, "
            f"which ban {len(honest.banned)} honest workers\n",
            flush=True,
        )
        for place in arguments.place or PLACES:
            measure_place(swarm, warm, place)


if __name__ == "__main__":
    main()
