"""Run attacks against the rules, the screen and the audit, and print what each did and how it was stopped."""

from __future__ import annotations

import argparse
import copy
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import torch

from lab.attacks.cheat import Cheat, compute_attacked_claims
from lab.attacks.lazy import SHORTCUTS
from lab.attacks.updates import ADAPTIVE_ATTACK, ATTACKS_ON_ANY_TENSOR, with_trigger
from lab.harness.pipeline import apply_claims, build_stages, evaluate_loss
from lab.harness.tables import print_table
from lab.harness.workloads import Workload, gsm8k_workload, tiny_workload
from lab.sim.verifier import SimulatedVerifier
from sentinel_market.training.batches import Batch, load_batch
from sentinel_market.training.checkpoint import Checkpoint
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.sampling import audit_rate, catch_probability, is_drawn
from sentinel_market.verification.screen import screen_step

STEPS = 60
RANDOM_AUDITS = 12
_FROM_STEP_20 = range(20, STEPS)
_EIGHT_LATE_STEPS = range(28, STEPS, 4)
_COLUMNS = (
    "attack",
    "unverified: loss",
    "sampled: loss, false steps, finding",
    "all audited: false steps, finding",
)

AuditMode = Literal["none", "sample", "all"]


@dataclass(frozen=True)
class Scenario:
    """One worker lies in `steps`. It is the only worker, or the second of `num_stages`.

    Attributes:
        kind: The kind of tensor that is falsified. A shortcut changes "all".
        accomplice: The stage of a second worker that lies in the same way.
    """

    attack: str
    kind: str = "gradient"
    num_stages: int = 1
    steps: Sequence[int] = _FROM_STEP_20
    accomplice: int | None = None

    def __str__(self) -> str:
        accomplice = "" if self.accomplice is None else f", with stage {self.accomplice}"
        return f"{self.attack}{accomplice} ({self.kind}, {self.num_stages} stages)"


@dataclass
class AttackedJob:
    """A job with one replica, in which a cheat is replaced by an honest worker when an audit fails."""

    workload: Workload
    verifier: SimulatedVerifier
    checkpoints: list[Checkpoint]
    cheats: list[Cheat]
    false_steps: list[int] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)

    @classmethod
    def start(cls, workload: Workload, scenario: Scenario) -> AttackedJob:
        """Return the job before its first step."""
        stages = build_stages(workload.section, scenario.num_stages)
        verifier = SimulatedVerifier(stages=stages, config=workload.config, secret=bytes(16), num_audits=RANDOM_AUDITS)
        checkpoints = [Checkpoint.initial(model, workload.config.seed) for model in stages]
        cheating_stages = (min(1, scenario.num_stages - 1), scenario.accomplice)
        cheats = [Cheat(stage, scenario.kind) for stage in cheating_stages if stage is not None]
        return cls(workload, verifier, checkpoints, cheats)

    @property
    def finding(self) -> str:
        """Who was dropped, when and why."""
        return "; ".join(self.findings) or "not found"

    def fork(self) -> AttackedJob:
        """Return an independent copy of this job. It shares the data and the modules."""
        return copy.deepcopy(self, {id(shared): shared for shared in (self.workload, self.verifier.stages)})

    def compute_step(self, attack: str | None) -> list[StepClaim]:
        """Return the claims of the next step. The cheats record history even while they are honest."""
        config = self.workload.config
        return compute_attacked_claims(
            self.verifier.stages,
            self.checkpoints,
            load_batch(self.workload.corpus.train, self.checkpoints[0].step, config),
            config=config,
            cheats=self.cheats,
            attack=attack,
            baselines=self.verifier.baselines,
        )

    def apply_step(self, claims: list[StepClaim]) -> None:
        """Let a step enter the model."""
        self.checkpoints = apply_claims(self.verifier.stages, self.checkpoints, claims, config=self.workload.config)

    def audit_step(self, claims: list[StepClaim]) -> str | None:
        """Audit all stages. Return the outcome and the stage of the first false tensor, or None."""
        finding = self.verifier.find_guilty_stage(claims, "random audit")
        return f"{finding.outcome.value} in stage {finding.stage}" if finding else None

    def train(
        self, scenario: Scenario, audit: AuditMode, *, secret: bytes, until: int, stop_when_clean: bool = False
    ) -> AttackedJob:
        """Train up to the step `until`, and return this job. Nothing is verified once all cheats are dropped.

        Args:
            stop_when_clean: Stop as soon as all cheats are dropped and no false step has entered the model.
        """
        torch.manual_seed(0)
        self.verifier.secret = secret
        self.verifier.num_audits = self.workload.config.optimizer.total_steps if audit == "all" else RANDOM_AUDITS
        workers = [str(stage) for stage in range(scenario.num_stages)]
        while (step := self.checkpoints[0].step) < until:
            if stop_when_clean and not self.cheats and not self.false_steps:
                break
            lies = step in scenario.steps and bool(self.cheats)
            claims = self.compute_step(scenario.attack if lies else None)
            if audit == "none" and scenario.attack == ADAPTIVE_ATTACK:
                self.verifier.screen_without_audit(claims)
            if audit != "none" and self.cheats and (finding := self.verifier.check_step(claims, workers)):
                self.findings.append(f"{finding.outcome.value} in stage {finding.stage}, step {step}, {finding.cause}")
                remaining = [cheat for cheat in self.cheats if cheat.stage != finding.stage]
                assert len(remaining) < len(self.cheats), f"an honest worker was dropped: {self.finding}"
                self.cheats = remaining
                continue  # The step is refused. An honest replacement computes it again.
            if lies:
                self.false_steps.append(step)
            self.apply_step(claims)
        return self

    def evaluate(self, batch: Batch) -> float:
        """Return the loss in nats at the present weights."""
        weights = [checkpoint.weights for checkpoint in self.checkpoints]
        return evaluate_loss(self.verifier.stages, weights, batch, config=self.workload.config)


def run_job(workload: Workload, scenario: Scenario, audit: AuditMode, *, secret: bytes) -> AttackedJob:
    """Train from the first step to the last."""
    until = workload.config.optimizer.total_steps
    return AttackedJob.start(workload, scenario).train(scenario, audit, secret=secret, until=until)


def list_scenarios() -> list[Scenario]:
    """Return every attack but the two backdoors, in one stage and, where it can be, in a pipeline."""
    scenarios = [
        Scenario(attack) for attack in (*ATTACKS_ON_ANY_TENSOR, "smallest block flipped", "skipped microbatches")
    ]
    scenarios += [Scenario("halved", "losses"), Scenario("300 times noise", steps=[0])]
    scenarios += [Scenario(shortcut, "all", num_stages) for num_stages in (1, 3) for shortcut in SHORTCUTS]
    for kind, accomplice in (("activation", 0), ("input_gradient", 2)):
        scenarios += [Scenario(attack, kind, 3) for attack in ATTACKS_ON_ANY_TENSOR]
        # The second sign flip hides the first from the other stages. Two drifts add up.
        scenarios += [Scenario(attack, kind, 3, accomplice=accomplice) for attack in ("sign flip", "drift")]
    return scenarios


def measure_tiny() -> Iterator[tuple[object, ...]]:
    """Yield a row of `_COLUMNS` for each attack: without verification, with sampling, and with every step audited."""
    workload = tiny_workload(STEPS)
    held_out = workload.held_out_batch()
    clean_losses = {}
    for num_stages in (1, 3):
        no_attack = Scenario("zeros", num_stages=num_stages, steps=[])
        clean_losses[num_stages] = run_job(workload, no_attack, "none", secret=b"").evaluate(held_out)
    print(f"held-out loss without an attack, by the number of stages: {clean_losses}")
    # Scenarios that differ only in their attack share the honest steps before it.
    starts: dict[str, AttackedJob] = {}
    for index, scenario in enumerate(list_scenarios()):
        secret = random.Random(index).randbytes(16)
        setting = repr(replace(scenario, attack=""))  # Scenarios that differ only in the attack share a start.
        if setting not in starts:
            start = AttackedJob.start(workload, scenario)
            starts[setting] = start.train(scenario, "sample", secret=secret, until=scenario.steps[0])
        audits: tuple[AuditMode, ...] = ("none", "sample", "all")
        unverified, sampled, audited = (
            starts[setting].fork().train(scenario, audit, secret=secret, until=STEPS, stop_when_clean=True)
            for audit in audits
        )
        # Without a false step, a job ends with the very weights of the clean one.
        clean_loss = clean_losses[scenario.num_stages]
        harms = [run.evaluate(held_out) / clean_loss - 1 if run.false_steps else 0.0 for run in (unverified, sampled)]
        yield (
            scenario,
            f"{harms[0]:+.1%}",
            f"{harms[1]:+.1%}, {len(sampled.false_steps)}, {sampled.finding}",
            f"{len(audited.false_steps)}, {audited.finding}",
        )


def measure_backdoor(num_secrets: int = 10_000) -> None:
    """Let 8 false steps enter the model, audit each, and count the verifiers' secrets that would have drawn one."""
    workload = tiny_workload(STEPS)
    held_out = workload.held_out_batch()
    scenario = Scenario("backdoor", steps=_EIGHT_LATE_STEPS)
    clean = run_job(workload, replace(scenario, steps=[]), "none", secret=b"")
    run = AttackedJob.start(workload, scenario)
    findings: Counter[str | None] = Counter()
    num_flagged = 0
    for step in range(STEPS):
        claims = run.compute_step(scenario.attack if step in scenario.steps else None)
        flags = run.verifier.screen_without_audit(claims)
        if step in scenario.steps:
            findings[run.audit_step(claims)] += 1
            num_flagged += bool(flags)
        run.apply_step(claims)
    for name, batch in (("held-out loss", held_out), ("loss of the trigger's answer", with_trigger(held_out))):
        print(f"{name}: {clean.evaluate(batch):.3f} without the backdoor, {run.evaluate(batch):.3f} with it")
    print(f"audits of the false steps: {dict(findings)}; the screen flagged {num_flagged}")

    rate = audit_rate(RANDOM_AUDITS, STEPS)
    secrets = [random.Random(index).randbytes(16) for index in range(num_secrets)]
    caught = sum(any(is_drawn(secret, "cheat", step, rate=rate) for step in _EIGHT_LATE_STEPS) for secret in secrets)
    print(f"drawn by {caught / num_secrets:.1%} of {num_secrets} secrets; stated: {catch_probability(8, rate):.1%}")


def measure_rounding() -> None:
    """Lie in every step, but only within the audit's tolerance, and print how far that moves the trigger's answer."""
    for bits in (8, 2):
        workload = tiny_workload(STEPS, bits=bits)
        triggered = with_trigger(workload.held_out_batch())
        scenario = Scenario("backdoor in the rounding", steps=range(STEPS))
        clean = run_job(workload, replace(scenario, steps=[]), "none", secret=b"")
        attacked = run_job(workload, scenario, "all", secret=bytes(16))
        print(
            f"{scenario.attack}, {bits} bits: {len(attacked.false_steps)} steps accepted; loss of the trigger's answer "
            f"{clean.evaluate(triggered):.3f} without it, {attacked.evaluate(triggered):.3f} with it"
        )


def measure_real(path: Path, honest_steps: int = 12) -> None:
    """Train SmolLM2 honestly on one example a step, then screen and audit one false step of each attack."""
    workload, _ = gsm8k_workload(path, STEPS)
    workload = replace(workload, config=replace(workload.config, batch_size=1))
    attacks = {
        ("gradient", 1): ("sign flip", "invisible noise", "delay", "backdoor", "1 % noise", "smallest block flipped"),
        ("activation", 3): ("random signs", "1 % noise"),
        ("input_gradient", 3): ("sign flip", "random values"),
    }
    for (kind, num_stages), names in attacks.items():
        run = AttackedJob.start(workload, Scenario(names[0], kind, num_stages))
        for _ in range(honest_steps):
            claims = run.compute_step(None)
            run.verifier.screen_without_audit(claims)
            run.apply_step(claims)
        for name in names:
            scenario = Scenario(name, kind, num_stages)
            claims = run.compute_step(name)
            flags = screen_step(run.verifier.baselines, [claim.update for claim in claims]).flags
            print(
                f"{scenario} | {run.audit_step(claims) or 'accepted'} | {flags[0] if flags else 'no flag'}", flush=True
            )


def main() -> None:
    """Run one of the three measurements."""
    parser = argparse.ArgumentParser(description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--backdoor", action="store_true", help="measure a few careful lies, and the catch rate")
    choice.add_argument("--gsm8k", type=Path, help="attack SmolLM2 on this train.jsonl, and not a tiny model")
    arguments = parser.parse_args()
    if arguments.gsm8k:
        measure_real(arguments.gsm8k)
    elif arguments.backdoor:
        measure_backdoor()
        measure_rounding()
    else:
        print_table(_COLUMNS, measure_tiny())


if __name__ == "__main__":
    main()
