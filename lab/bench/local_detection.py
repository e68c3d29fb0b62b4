"""Late in a job with local steps, which cheats does the EMA check find without any random audit?

Eight workers at speeds from 1 to 1/4 train honestly once (`local_rounds`). In each trial, two of them lie from a late
round on. As in a verifier, one of a round's flags is chosen at random and replayed. A cheat is found if its update is
replayed within six rounds, and an honest worker then replaces it. The replay of an honest update is a false positive.

The weights follow the honest run, as if the merge left out every lie. Each replay is assumed to end within its round.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final
from unittest import mock

import torch

from lab.attacks.updates import PAPER_ATTACKS, TensorHistory
from lab.bench.local_rounds import ROUNDS, SPEEDS, Job
from lab.harness.tables import print_table
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.config.spec import GradientBits
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.verification import ema_check
from sentinel_market.verification.ema_check import FALSE_ALARMS_PER_ROUND, EmaResult
from sentinel_market.verification.ema_metrics import Baseline, TensorStream

ATTACK_ROUNDS: Final = 6
FIRST_LIE: Final = ROUNDS - ATTACK_ROUNDS
HONEST_PASSES: Final = 3
"""The honest job is checked this often, with its updates in another order."""
CHEATS: Final = ((0, 4), (1, 5), (2, 6), (3, 7))
"""The cheats of each trial. Every speed cheats once."""
SKIPPED_STEPS: Final = "a quarter of the steps"
OTHER_ATTACKS: Final = ("a copy", "other data", SKIPPED_STEPS)

Baselines = Mapping[TensorStream, Baseline]


class Verifier:
    """The EMA check of one job's rounds, by the functions that a verifier calls."""

    def __init__(self, seed: int, bits: GradientBits, folder: Path | None) -> None:
        self._job = Job(seed, bits)
        self._rounds = self._job.train(folder)
        self._generator = random.Random(seed)
        self._falsify = cache(self._make_lie)

    def check_round(self, baselines: Baselines, index: int, lies: Mapping[int, str]) -> tuple[Baselines, int | None]:
        """Return the new baselines, and the worker whose update is replayed. `lies` has the attack of each cheat."""
        updates = list(self._rounds[index].updates)
        for worker, attack in lies.items():
            updates[worker] = self._falsify(attack, index, worker)
        flagged: dict[int, EmaResult] = {}
        for worker in self._generator.sample(range(len(updates)), len(updates)):
            ema_result = ema_check.run_ema_check(baselines, [updates[worker]])
            if ema_result.flags:
                flagged[worker] = ema_result
            else:
                baselines = _learn(baselines, ema_result)
        if not flagged:
            return baselines, None
        replayed = self._generator.choice(sorted(flagged))
        return baselines if replayed in lies else _learn(baselines, flagged[replayed]), replayed

    def _make_lie(self, attack: str, index: int, worker: int) -> Update:
        """Return a worker's false update. It states the steps and the losses of the honest update."""
        honest = self._rounds[index]
        batch = honest.batches[worker]
        if attack == "a copy":  # The worker of the next speed is honest in every trial.
            gradient = honest.updates[worker ^ 1].gradient
        elif attack == "other data":  # The job has read these rows in its first rounds.
            early = self._rounds[index - FIRST_LIE].batches[0]
            rows = early.take_steps(min(batch.num_steps, early.num_steps)).local_steps
            assert rows is not None
            assert batch.local_steps is not None
            other = replace(batch, local_steps=replace(rows, position=batch.local_steps.position))
            gradient = self._job.compute_update(honest.weights, other).gradient
        elif attack == SKIPPED_STEPS:
            gradient = self._job.compute_update(honest.weights, batch.take_steps(round(batch.num_steps / 4))).gradient
        else:
            sent = (earlier.updates[worker].gradient for earlier in self._rounds[: index + 1])
            history = [earlier.dequantize() for earlier in sent if earlier is not None]
            false = PAPER_ATTACKS[attack](history[-1], TensorHistory(history=history))
            gradient = quantize_gradient(false, self._job.config.bits)
        return replace(honest.updates[worker], gradient=gradient)


def _learn(baselines: Baselines, ema_result: EmaResult) -> Baselines:
    target_rate = FALSE_ALARMS_PER_ROUND / len(SPEEDS)
    return ema_check.update_baselines(
        baselines, ema_result.observations, target_rate=target_rate, num_replicas=len(SPEEDS)
    )


def check_honest_job(verifier: Verifier) -> tuple[Baselines, int]:
    """Return the baselines before the first lie, and the number of all honest rounds that have a flag."""
    baselines: Baselines = {}
    num_flagged = 0
    for index in range(ROUNDS):
        if index == FIRST_LIE:
            warm = baselines
        baselines, replayed = verifier.check_round(baselines, index, {})
        num_flagged += replayed is not None
    return warm, num_flagged


def run_trial(verifier: Verifier, baselines: Baselines, lies: dict[int, str]) -> tuple[int, int]:
    """Return how many cheats are found, and how many honest updates are replayed until the last cheat is found."""
    num_found = num_wronged = 0
    for index in range(FIRST_LIE, ROUNDS):
        baselines, replayed = verifier.check_round(baselines, index, lies)
        if replayed in lies:
            num_found += 1
            del lies[replayed]
        elif replayed is not None:
            num_wronged += 1
        if not lies:
            break
    return num_found, num_wronged


def measure(verifiers: Sequence[Verifier], variant: str, attacks: Sequence[str]) -> None:
    """Print a row for each attack, and the F1 over the trials of the paper's attacks."""
    passes = [[check_honest_job(verifier) for _ in range(HONEST_PASSES)] for verifier in verifiers]
    num_cheats = len(verifiers) * sum(map(len, CHEATS))
    counts = {}
    for attack in attacks:
        trials = [
            run_trial(verifier, own[0][0], dict.fromkeys(cheats, attack))
            for verifier, own in zip(verifiers, passes, strict=True)
            for cheats in CHEATS
        ]
        counts[attack] = [sum(column) for column in zip(*trials, strict=True)]
    rows = ([attack, f"{found} of {num_cheats}", wronged] for attack, (found, wronged) in counts.items())
    print_table(("attack", "cheats found", "honest replays"), rows)

    found, wronged = map(sum, zip(*(counts[attack] for attack in PAPER_ATTACKS), strict=True))
    total = num_cheats * len(PAPER_ATTACKS)
    num_flagged = sum(flagged for own in passes for _, flagged in own)
    print(
        f"{variant}: F1 {2 * found / (total + found + wronged):.2f} on the paper's attacks; {found} of {total} cheats "
        f"found, and {wronged} honest replays. {num_flagged} of {len(verifiers) * HONEST_PASSES * ROUNDS} honest "
        "rounds have a flag.\n",
        flush=True,
    )


def main() -> None:
    """Run the trials."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[2, 3], help="the rules were chosen with 0 and 1")
    parser.add_argument("--bits", type=int, choices=[1, 2, 4, 8], default=4, help="the bit width of an update")
    parser.add_argument("--cache", type=Path, help="a folder that keeps the honest rounds for the next run")
    arguments = parser.parse_args()
    torch.manual_seed(0)
    with class_settings(1):
        verifiers = [Verifier(seed, arguments.bits, arguments.cache) for seed in arguments.seeds]
        measure(verifiers, "product", [*PAPER_ATTACKS, *OTHER_ATTACKS])
        with mock.patch.object(ema_check, "STEP_EXPONENT", 0.0):
            measure(verifiers, "without normalization", list(PAPER_ATTACKS))


if __name__ == "__main__":
    main()
