"""Audit the false steps of every attack, in fp32 and bf16, and print how many audits blame the right stage."""

from __future__ import annotations

import argparse
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch

from lab.attacks.cheat import Cheat, compute_attacked_claims
from lab.attacks.lazy import SHORTCUTS
from lab.attacks.updates import ATTACKS_ON_ANY_TENSOR, ATTACKS_ON_GRADIENT, with_trigger
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import Precision
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.batches import Batch
from sentinel_market.protocol.rounds import audit_rate
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim, digest_update
from sentinel_market.verification.draw import is_drawn
from testbed.pipeline import apply_claims, build_stages, evaluate_loss, load_batch
from testbed.workloads import Workload, sampling_spec, tiny_workload

PRECISIONS: tuple[Precision, ...] = ("fp32", "bf16")
_STEPS = 60

Outcome = Literal["caught", "no bit changed", "MISSED", "WRONG STAGE"]


@dataclass(frozen=True)
class Scenario:
    """An attack, and the pipeline stages that run it.

    Attributes:
        kind: The kind of tensor that is falsified. A shortcut changes "all".
        cheating_stages: The stage whose lie comes first in a step is named first.
    """

    attack: str
    kind: str = "gradient"
    num_stages: int = 1
    cheating_stages: tuple[int, ...] = (0,)

    def __str__(self) -> str:
        stages = " and ".join(map(str, self.cheating_stages))
        return f"{self.attack} ({self.kind}, stage {stages} of {self.num_stages})"


class AttackedJob:
    """A job with one replica, whose cheats can run any attack on its next step."""

    def __init__(self, workload: Workload, num_stages: int, cheats: Sequence[Cheat]) -> None:
        self.workload = workload
        self.stages = build_stages(workload.section, num_stages)
        self.checkpoints = [Checkpoint.initial(model, workload.config.seed) for model in self.stages]
        self.cheats = cheats

    def train_step(self, attack: str | None = None) -> None:
        """Let a step enter the model without an audit."""
        claims = self._compute_step(attack, self.cheats)
        self.checkpoints = apply_claims(self.stages, self.checkpoints, claims, config=self.workload.config)

    def preview_step(self, attack: str | None, cheats: Sequence[Cheat] = ()) -> list[StepClaim]:
        """Return the claims of the next step if these cheats run an attack, and leave the job as it is."""
        copies = [replace(cheat, tensors=cheat.tensors.copy(), weights=cheat.weights.copy()) for cheat in cheats]
        return self._compute_step(attack, copies)

    def audit_attack(self, attack: str, honest: Sequence[StepClaim]) -> Outcome:
        """Audit the next step under an attack. `honest` is the same step without it."""
        claims = self.preview_step(attack, self.cheats)
        faulty = find_faulty_stage(self.stages, claims, self.workload.config)
        if faulty is not None:
            return "caught" if faulty == self.cheats[0].stage else "WRONG STAGE"
        return "no bit changed" if digest_updates(claims) == digest_updates(honest) else "MISSED"

    def evaluate(self, batch: Batch) -> float:
        """Return the loss in nats at the present weights."""
        weights = [checkpoint.weights for checkpoint in self.checkpoints]
        return evaluate_loss(self.stages, weights, batch, config=self.workload.config)

    def _compute_step(self, attack: str | None, cheats: Sequence[Cheat]) -> list[StepClaim]:
        config = self.workload.config
        batch = load_batch(self.workload.corpus.train, self.checkpoints[0].step, config)
        return compute_attacked_claims(
            self.stages, self.checkpoints, batch, config=config, cheats=cheats, attack=attack
        )


def find_faulty_stage(stages: Sequence[StageModel], claims: Sequence[StepClaim], config: TrainingConfig) -> int | None:
    """Audit a step in the order of its computation. Return the stage of the first false tensor, or None."""
    forward = [(model, _forward_pass(claims[model.stage])) for model in stages[:-1]]
    backward = [(model, claims[model.stage]) for model in reversed(stages)]
    for model, claim in forward + backward:
        if not audit_claim(model, claim, config).passed:
            return model.stage
    return None


def _forward_pass(claim: StepClaim) -> StepClaim:
    """Return the forward-only part of a stage's claim, without any gradients."""
    microbatches = tuple(replace(microbatch, output_gradient=None) for microbatch in claim.batch.microbatches)
    outputs = tuple(replace(output, input_gradient=None) for output in claim.update.outputs)
    return StepClaim(claim.weights, replace(claim.batch, microbatches=microbatches), Update(outputs, None))


def digest_updates(claims: Sequence[StepClaim]) -> list[str]:
    """Return the digest of all that each stage publishes."""
    return [digest_update(claim.update) for claim in claims]


def list_scenarios() -> list[Scenario]:
    """Return every attack in one stage and, where it can be, in the middle of three."""
    any_tensor = (*ATTACKS_ON_ANY_TENSOR, "300 times noise", "halved")
    scenarios = [Scenario(attack) for attack in (*any_tensor, *ATTACKS_ON_GRADIENT)]
    scenarios += [Scenario("halved", "losses")]
    scenarios += [Scenario("one bit flipped", kind) for kind in ("losses", "codes", "scales")]
    scenarios += [Scenario(shortcut, "all") for shortcut in SHORTCUTS]
    scenarios += [Scenario(shortcut, "all", 3, (1,)) for shortcut in SHORTCUTS]
    for kind, accomplices in (("activation", (0, 1)), ("input_gradient", (2, 1))):
        scenarios += [Scenario(attack, kind, 3, (1,)) for attack in (*any_tensor, "one bit flipped")]
        # The second sign flip hides the first from the other stages. Two drifts add up.
        scenarios += [Scenario(attack, kind, 3, accomplices) for attack in ("sign flip", "drift")]
    return scenarios


def audit_scenarios(
    workload: Workload, scenarios: Sequence[Scenario], steps: Sequence[int]
) -> dict[Scenario, Counter[Outcome]]:
    """Train honestly, and audit a false version of each of `steps` for each scenario. Steps count from 0."""
    torch.manual_seed(0)
    # Scenarios that differ only in their attack share one job.
    groups: dict[Scenario, list[Scenario]] = {}
    for scenario in scenarios:
        groups.setdefault(replace(scenario, attack=""), []).append(scenario)

    outcomes: dict[Scenario, Counter[Outcome]] = {scenario: Counter() for scenario in scenarios}
    for setting, group in groups.items():
        cheats = [Cheat(stage, setting.kind) for stage in setting.cheating_stages]
        job = AttackedJob(workload, setting.num_stages, cheats)
        for step in steps:
            while job.checkpoints[0].step < step:
                job.train_step()
            honest = job.preview_step(None)
            assert find_faulty_stage(job.stages, honest, workload.config) is None, "an honest step failed its audit"
            for scenario in group:
                outcomes[scenario][job.audit_attack(scenario.attack, honest)] += 1
    return outcomes


def measure_audits() -> Iterator[list[object]]:
    """Yield the outcomes of each scenario in each precision, and then their sums."""
    workload = tiny_workload(_STEPS)
    scenarios = list_scenarios()
    columns = []
    for precision in PRECISIONS:
        config = replace(workload.config, precision=precision)
        columns.append(audit_scenarios(replace(workload, config=config), scenarios, steps=(1, 10, 20, 30, 40)))
    for scenario in scenarios:
        yield [scenario, *(_describe(column[scenario]) for column in columns)]
    yield [f"all {len(scenarios)} cases", *(_describe(sum(column.values(), Counter())) for column in columns)]


def _describe(outcomes: Counter[Outcome]) -> str:
    return ", ".join(f"{outcome} {count}" for outcome, count in outcomes.most_common())


def measure_backdoor(num_secrets: int = 10_000) -> None:
    """Let 8 false steps enter the model, and count the verifier's secrets that would have drawn one."""
    torch.manual_seed(0)
    workload = tiny_workload(_STEPS)
    false_steps = range(28, _STEPS, 4)
    clean, attacked = (AttackedJob(workload, 1, [Cheat(0, "gradient")]) for _ in range(2))
    for step in range(_STEPS):
        clean.train_step()
        attacked.train_step("backdoor" if step in false_steps else None)
    validation = workload.validation_batch()
    for name, batch in (("validation loss", validation), ("loss of the trigger's answer", with_trigger(validation))):
        print(f"{name}: {clean.evaluate(batch):.3f} without the backdoor, {attacked.evaluate(batch):.3f} with it")

    secrets = [random.Random(index).randbytes(16) for index in range(num_secrets)]
    for job_steps in (_STEPS, 1000):
        rate = audit_rate(sampling_spec(steps=job_steps, round_steps=job_steps, num_audits=20))
        drawn = sum(any(is_drawn(secret, "cheat", str(step), rate=rate) for step in false_steps) for secret in secrets)
        print(f"in a job of {job_steps} steps, {drawn / num_secrets:.1%} of {num_secrets} secrets draw one of them")


def main() -> None:
    """Run one of the two measurements."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backdoor", action="store_true", help="measure what a few unaudited false steps can do")
    if parser.parse_args().backdoor:
        measure_backdoor()
    else:
        print_table(("attack", *PRECISIONS), measure_audits())


if __name__ == "__main__":
    main()
