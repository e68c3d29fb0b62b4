"""The judge on a real model: how many honest frames it flags, and which attacks it bans."""

from __future__ import annotations

import copy
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from lab.attacks import AttackContext, ScheduledAttack, directions, get_attack
from lab.bench.recording import MICROBATCHES, OPTIMIZER, STAGES, STEPS, Recording, corpus_of
from lab.lines import kept_lines
from lab.sim.run import Simulation
from lab.sim.settings import RunSettings
from sentinel_market.check import (
    BACKWARD,
    FORWARD,
    Comparison,
    Frame,
    Policy,
    Screening,
    Tolerance,
    VerdictKind,
    compare,
)
from sentinel_market.check.engine import Engine
from sentinel_market.check.judge import Judge, Rules
from sentinel_market.domain.job_settings import ModelSection, SeatsSection, VerificationSection
from sentinel_market.models.base import base_weight
from sentinel_market.models.evaluate import evaluate
from sentinel_market.models.layout import table_names
from sentinel_market.models.packing import IGNORED, embedding_rows, target_rows

REPLICAS: Final = 3
KINDS: Final = ("activation", "loss", "gradient")
"""The frames of a microbatch that are screened."""
WARMUP_STEPS: Final = VerificationSection().warmup_steps
ONSET: Final = 16
"""The first step of the attacks. Both warm-ups are over by then, that of the audits and that of the fences."""

# ---- honest frames


@dataclass(frozen=True)
class _Honest:
    """A recorded answer. It is its own replay and recompute: the same machine would find the same bits."""

    slot: int
    stage: int
    directions: tuple[int, ...]
    digest: bytes
    output: Tensor

    def against(self, reference: Any, tolerance: Tolerance, rounded: Any = None) -> list[tuple[int, Comparison]]:
        return [(self.slot, compare(self.output, reference.output, tolerance, rounded))]

    def at_edge(self) -> bool:
        return False


def screened(run: Recording) -> Iterator[tuple[str, Screening]]:
    """Kind and screening of each recorded frame, as the verifiers of a default job judge them."""
    embedding, head = (base_weight(run.model, name) for name in table_names(run.model))
    engines, rng = [Engine(Policy(), STAGES, run.seed) for _ in range(SeatsSection().num)], random.Random(run.seed)
    for step in range(run.state()[0]):
        for engine in engines:
            engine.begin_step(step)
        for microbatch, sent in enumerate(torch.load(run.path(step))):
            engine, targets = engines[microbatch % len(engines)], sent["targets"]
            rules = Rules(
                engine=engine,
                tolerance=Tolerance(),
                secret=rng.randbytes(32),
                in_warmup=step < WARMUP_STEPS,
                convict=_never,
            )
            answers = (
                [("activation", FORWARD, embedding_rows(embedding, sent["tokens"]))],
                [("loss", FORWARD, targets != IGNORED), ("gradient", BACKWARD, -target_rows(head, targets))],
            )
            for stage, parts in enumerate(answers):
                slot, (kinds, ways, _) = stage * REPLICAS + rng.randrange(REPLICAS), zip(*parts, strict=True)
                where = {"stage": stage, "num_stages": STAGES, "step": step, "worker": slot}
                frames = [Frame(output=sent[kind], input=shown, direction=way, **where) for kind, way, shown in parts]
                answer = _Honest(slot, stage, ways, rng.randbytes(32), sent[kinds[0]])
                judge = Judge(rules, answer)
                judge.screen(frames, microbatch)
                _clear(judge, answer)
                yield from zip(kinds, (one for _, one in judge.screenings), strict=True)


def _never(slot: int, reason: str) -> None:
    raise AssertionError(f"honest slot {slot} was convicted: {reason}")


def _clear(judge: Judge[int], answer: _Honest) -> None:
    if not judge.in_doubt:
        judge.accept()
        return
    judge.replicas, judge.replay, judge.reference = REPLICAS - 1, answer, answer
    judge.spot_check = compare(answer.output, answer.output, judge.rules.tolerance)
    list(judge.needs())


def honest_table(model: ModelSection, folder: Path, frames: int, first_run: int = 0) -> str:
    """Record until ``folder`` has so many frames. Returns a Markdown table of the flags of all that it has.

    The runs before ``first_run`` count towards ``frames``, but are neither recorded nor screened."""
    steps, seen, flagged = -(-frames // (MICROBATCHES * len(KINDS))), Counter[str](), Counter[str]()
    for seed in count(first_run):
        run = Recording(model, folder, seed)
        if steps > seed * STEPS:
            run.record(min(STEPS, steps - seed * STEPS))
        if not run.path("state").exists():
            break
        for kind, found in screened(run):
            for row in (f"{run.data}: {kind}", "all"):
                seen[row] += 1
                flagged[row] += found.verdict.kind is not VerdictKind.ACCEPT
    rows = [f"| {row} | {seen[row]:,} | {flagged[row]} | {flagged[row] / seen[row]:.2%} |" for row in sorted(seen)]
    return "\n".join(["| honest frames | screened | flagged | share |", "|---|---|---|---|", *rows])


# ---- attacks


@dataclass
class _Undecided(ScheduledAttack):
    """A worker before the onset. Each attack that it may turn to sees its honest work, so one warm-up serves all."""

    choices: dict[str, ScheduledAttack] = field(default_factory=dict)

    def apply(self, tensor: Tensor, context: AttackContext) -> Tensor:
        for one in self.choices.values():
            one.apply(tensor, replace(context, memory=one.memory))
        return tensor

    def gradient(self, flat: Tensor, context: AttackContext) -> Tensor:
        for one in self.choices.values():
            one.gradient(flat, replace(context, memory=one.memory))
        return flat

    def weights(self, flat: Tensor, stage: int, step: int) -> Tensor:
        for one in self.choices.values():
            one.weights(flat, stage, step)
        return flat


class Trial(Simulation):
    """One verifier and three replicas a stage, each with one sequence a step; run honestly up to ``ONSET``."""

    def __init__(self, run: Recording, specs: Sequence[str]) -> None:
        settings = RunSettings(
            replicas=REPLICAS,
            stages=STAGES,
            steps=STEPS,
            seed=run.seed,
            learning_rate=OPTIMIZER.learning_rate,
            warmup_steps=WARMUP_STEPS,
        )
        super().__init__(settings, run.model)
        self._run, self._choices = run, {}
        for slot in range(0, STAGES * REPLICAS, REPLICAS):
            self._choices[slot] = choices = {spec: get_attack(spec, seed=slot, onset=ONSET) for spec in specs}
            self.roster.hostile[slot] = _Undecided(choices[specs[0]].attack, slot, ONSET, choices=choices)
        for step in range(ONSET):
            self._one_step(step)
        self.roster.hostile.clear()
        self._flats = [mesh.flat.clone() for mesh in self.meshes]

    def _batch(self, row: int) -> tuple[Tensor, Tensor]:
        return self._run.batch(self.step, row)

    def outcome(self, spec: str) -> dict[str, Any]:
        """Go on from the onset, in a copy, until all who carry out ``spec`` are banned; "" for an honest run.

        ``waits``: for each of them the steps from the onset to its ban, or None. ``loss``: held out, in nats, where
        the run came to its end."""
        shared = [self._choices, self._flats, *(mesh.module for mesh in self.meshes)]
        fork = copy.deepcopy(self, {id(one): one for one in shared})
        hostile, banned, loss = fork.roster.hostile, fork.roster.banned, None
        for mesh, flat, (slot, choices) in zip(fork.meshes, self._flats, self._choices.items(), strict=True):
            mesh.module.load_flat(flat)
            if spec and mesh.stage in choices[spec].stages(STAGES):
                hostile[slot] = choices.pop(spec)
        for step in range(ONSET, STEPS):
            fork._one_step(step)
            if hostile and hostile.keys() <= banned.keys():
                break
        else:
            held_out = corpus_of(self.config, self._run.data).validation.take(slice(16))
            loss = evaluate(self.config, [mesh.flat for mesh in fork.meshes], [held_out])
        waits = [banned[slot] - ONSET if slot in banned else None for slot in hostile]
        return {"attack": spec, "waits": waits, "honest_bans": len(banned.keys() - hostile.keys()), "loss": loss}


def attack_table(run: Recording, names: Sequence[str], tell: Callable[[str], None]) -> str:
    """Try these attacks with their defaults, in each direction, but for those that the folder has already. Returns a
    Markdown table of all that it has. ``tell`` hears of each trial."""
    specs = [f"{n}:direction={way}" if len(directions(n)) > 1 else n for n in names for way in directions(n)]
    with kept_lines(run.folder / f"attacks-{run.data}.jsonl", dict) as (lines, keep):
        done: dict[str, Any] = {one["attack"]: one for one in lines}
        if specs and (left := [spec for spec in (*specs, "") if spec not in done]):
            trial = Trial(run, specs)
            for spec in left:
                tell(f"trying {spec or 'an honest run'}")
                done[spec] = trial.outcome(spec)
                keep(done[spec])
    rows = [f"| attack on {run.data} | banned after steps | honest bans | held-out loss |", "|---|---|---|---|"]
    for spec, one in sorted(done.items()):
        waits = ", ".join("not banned" if wait is None else str(wait) for wait in one["waits"])
        loss = "" if one["loss"] is None else f"{one['loss']:.4f}"
        if loss and spec and "" in done:
            loss += f" ({one['loss'] / done['']['loss'] - 1:+.1%})"
        rows.append(f"| {spec or 'none'} | {waits} | {one['honest_bans']} | {loss} |")
    return "\n".join(rows)
