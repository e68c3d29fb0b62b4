"""The SENTINEL paper's first table, with `sentinel_detector` alone: no replay, and bans by strikes."""

import argparse
import copy
import math
import multiprocessing
import random
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass
from functools import cache
from statistics import mean
from typing import Final

import torch

from lab.bench.mesh import ATTACKS, WEAK_ATTACK, Ban, Lie, Mesh, Setup, Slot, load_novels
from lab.harness.tables import print_table
from sentinel_detector import DEFAULT_METRICS, PAPER_METRICS, Detector
from sentinel_detector.metrics import Direction

CLEAN: Final = "no attack"
MIXED: Final = "mixed, 3 of 8"
# Of the 8 workers in each middle stage, this many cheat in a single attack, and in the mixed one.
_CHEATS: Final = 2
MIXED_CHEATS: Final = 3
_TENSORS: Final[Mapping[str, Direction]] = {"activations": "forward", "gradients": "backward"}
_SINGLE_ATTACKS: Final = {
    f"{tensors}: {attack}": (attack, direction) for tensors, direction in _TENSORS.items() for attack in ATTACKS
}
CASES: Final = (CLEAN, *_SINGLE_ATTACKS, MIXED)

_DEFENSES: Final = {"default": DEFAULT_METRICS, "paper": PAPER_METRICS}
_HONEST_STEPS: Final = 500
_ATTACKED_STEPS: Final = 150
# Each cheat begins in one of this many steps after the fork.
_ONSET_STEPS: Final = 30
# An attack is harmful if it raises the undefended loss by this many nats.
_HARM: Final = 0.2


@dataclass(frozen=True)
class Outcome:
    """The end of one run.

    Attributes:
        lies: All cheats, also the banned ones.
        bans: All bans. One before the fork is false, and counts in every run of its seed.
        loss: The validation loss in nats per byte. It is infinite if the run has diverged.
    """

    lies: Mapping[Slot, Lie]
    bans: Sequence[Ban]
    loss: float


Outcomes = Mapping[str, Outcome]
"""The runs of one case and one seed, by their defense."""


@dataclass(frozen=True)
class Scores:
    """How well bans have found the cheats of some runs. `steps_to_ban` includes the first lie and the ban."""

    precision: float | None
    recall: float | None
    f1: float | None
    steps_to_ban: float | None


def score(outcomes: Sequence[Outcome]) -> Scores:
    """Pool the workers of all runs. A ban before a cheat's first lie is a false positive."""
    delays = []
    for outcome in outcomes:
        delays += [ban.step - ban.first_lie + 1 for ban in outcome.bans if ban.first_lie is not None]
    num_bans = sum(len(outcome.bans) for outcome in outcomes)
    num_cheats = sum(len(outcome.lies) for outcome in outcomes)
    return Scores(
        precision=len(delays) / num_bans if num_bans else None,
        recall=len(delays) / num_cheats if num_cheats else None,
        f1=2 * len(delays) / (num_bans + num_cheats) if num_cheats else None,
        steps_to_ban=mean(delays) if delays else None,
    )


def choose_suspects(setup: Setup, per_stage: int) -> list[Slot]:
    """Return random slots of each middle stage, because the paper trusts the first and the last one."""
    generator = random.Random(setup.seed)
    slots = []
    for stage in range(1, setup.stages - 1):
        replicas = generator.sample(range(setup.replicas), setup.replicas)
        slots += [Slot(stage, replica) for replica in replicas[:per_stage]]
    return slots


def choose_lies(case: str, setup: Setup) -> dict[Slot, Lie]:
    """Return the cheats of one of the `CASES`. In the mixed attack, each cheat has another attack."""
    if case == CLEAN:
        return {}
    generator = random.Random(setup.seed)
    if case == MIXED:
        slots = choose_suspects(setup, MIXED_CHEATS)
        strong_attacks = [value for name, value in _SINGLE_ATTACKS.items() if WEAK_ATTACK not in name]
        attacks = generator.sample(strong_attacks, len(slots))
    else:
        slots = choose_suspects(setup, _CHEATS)
        attacks = [_SINGLE_ATTACKS[case]] * len(slots)

    lies = {}
    for slot, (attack, direction) in zip(slots, attacks, strict=True):
        first_step = _HONEST_STEPS + generator.randrange(_ONSET_STEPS)
        lies[slot] = Lie(attack=attack, direction=direction, first_step=first_step)
    return lies


@cache
def _train_checkpoint(seed: int) -> Mesh:
    setup = Setup(steps=_HONEST_STEPS + _ATTACKED_STEPS, seed=seed)
    mesh = Mesh(setup, Detector(seed=seed), suspects=choose_suspects(setup, MIXED_CHEATS))
    mesh.train(load_novels().train, _HONEST_STEPS)
    return mesh


def run_case(seed: int, case: str) -> Outcomes:
    """Fork one run for each defense from the seed's checkpoint, and one without a defense, which is called "none"."""
    torch.set_num_threads(1)
    checkpoint = _train_checkpoint(seed)
    assert checkpoint.detector is not None
    lies = choose_lies(case, checkpoint.setup)

    outcomes = {}
    for defense in (*_DEFENSES, "none"):
        mesh = copy.deepcopy(checkpoint)
        mesh.lies = dict(lies)
        mesh.detector = None
        if defense in _DEFENSES:
            mesh.detector = Detector(metrics=_DEFENSES[defense])
            mesh.detector.load_state_dict(checkpoint.detector.state_dict())
        mesh.train(load_novels().train, _ATTACKED_STEPS)
        loss = mesh.evaluate(load_novels().validation)
        outcomes[defense] = Outcome(lies, mesh.bans, math.inf if math.isnan(loss) else loss)

    summary = [f"{name} {outcome.loss:.3f} with {len(outcome.bans)} bans" for name, outcome in outcomes.items()]
    print(f"seed {seed}, {case}: {', '.join(summary)}", file=sys.stderr)
    return outcomes


def _format(value: float | None, digits: int = 2) -> str:
    return "-" if value is None else f"{value:.{digits}f}"


def _describe_cases(results: Mapping[str, Sequence[Outcomes]]) -> Iterator[list[str]]:
    for case, seeds in results.items():
        scores = score([outcomes["default"] for outcomes in seeds])
        losses = {name: mean(outcomes[name].loss for outcomes in seeds) for name in seeds[0]}
        yield [
            case,
            *map(_format, (scores.precision, scores.recall, scores.f1)),
            _format(scores.steps_to_ban, 1),
            _format(losses["default"], 3),
            _format(losses["none"], 3),
            _format(score([outcomes["paper"] for outcomes in seeds]).f1),
            _format(losses["paper"], 3),
        ]


def print_results(results: Mapping[str, Sequence[Outcomes]]) -> None:
    """Print the table and its summary. `results` has the outcomes of each seed, by case, and includes `CLEAN`."""
    header = ["attack", "precision", "recall", "F1", "steps to ban", "loss", "undefended loss"]
    print_table([*header, "F1, paper's metrics", "loss, paper's metrics"], _describe_cases(results))

    for defense in _DEFENSES:
        _print_summary(results, defense)


def _print_summary(results: Mapping[str, Sequence[Outcomes]], defense: str) -> None:
    clean_losses = [outcomes["none"].loss for outcomes in results[CLEAN]]
    f1_scores = {}
    gaps = []
    for case, seeds in results.items():
        if case == CLEAN:
            continue
        f1_scores[case] = score([outcomes[defense] for outcomes in seeds]).f1 or 0.0
        for outcomes, clean_loss in zip(seeds, clean_losses, strict=True):
            if outcomes["none"].loss >= clean_loss + _HARM:
                gaps.append(outcomes[defense].loss - clean_loss)

    strong_scores = [f1 for case, f1 in f1_scores.items() if WEAK_ATTACK not in case]
    strong_mean = _format(mean(strong_scores) if strong_scores else None, 3)
    false_bans = sum(len(outcomes[defense].bans) for outcomes in results[CLEAN])
    print(f"With the {defense} metrics:")
    print(f"  The mean F1 is {strong_mean} without the weak attacks, and {mean(f1_scores.values()):.3f} with them.")
    print(f"  Without an attack, {false_bans} workers are banned.")
    print(f"  {len(gaps)} undefended runs are at least {_HARM} worse than the clean run of their seed.")
    print(f"  Defended, the worst of those is {_format(max(gaps, default=None), 3)} worse.")


def main() -> None:
    """Run each case with each seed, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--cases", nargs="+", choices=CASES[1:], default=CASES[1:], metavar="ATTACK")
    parser.add_argument("--processes", type=int, default=2)
    arguments = parser.parse_args()

    load_novels()  # This fails early if the text cannot be downloaded.
    futures: dict[str, list[Future[Outcomes]]] = {case: [] for case in (CLEAN, *arguments.cases)}
    with ProcessPoolExecutor(arguments.processes, mp_context=multiprocessing.get_context("spawn")) as pool:
        for seed in arguments.seeds:
            for case, seeds in futures.items():
                seeds.append(pool.submit(run_case, seed, case))
        print_results({case: [future.result() for future in seeds] for case, seeds in futures.items()})


if __name__ == "__main__":
    main()
