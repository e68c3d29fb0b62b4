"""Audit the false rounds of every attack, in fp32 and bf16, and print how many audits blame the right stage."""

import argparse
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch

from lab.attacks.cheat import Cheat, attack_round
from lab.attacks.lazy import SHORTCUTS
from lab.attacks.updates import ATTACKS_ON_ANY_TENSOR, ATTACKS_ON_GRADIENT, with_trigger
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import Precision
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.values.batches import Batch, LocalSteps
from sentinel_market.verification.replay import ReplicaClaim, replay_replica
from testbed.pipeline import batch_rows, build_stages, evaluate_loss
from testbed.workloads import Workload, tiny_workload

PRECISIONS: tuple[Precision, ...] = ("fp32", "bf16")
_STEPS = 60
_LOCAL_STEPS = 2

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
    """A job with one replica, whose cheats can run any attack on its next round."""

    def __init__(self, workload: Workload, num_stages: int, cheats: Sequence[Cheat]) -> None:
        self.config = replace(workload.config, local_steps=_LOCAL_STEPS)
        self.stages = build_stages(workload.section, num_stages)
        self.weights = [model.initial_weights(self.config.seed) for model in self.stages]
        self.cheats = cheats
        self.rounds = 0
        self._rows = workload.corpus.train

    def train_round(self, attack: str | None = None) -> None:
        """Let a round enter the model, without an audit and without the checks of the merge."""
        _, updates = self._compute_round(attack, self.cheats)
        changes = [update.gradient.dequantize() for update in updates if update.gradient is not None]
        self.weights = [weights - change for weights, change in zip(self.weights, changes, strict=True)]
        self.rounds += 1

    def preview_round(self, attack: str | None) -> ReplicaClaim:
        """Return what the workers sign in the next round under an attack, and leave the job as it is."""
        copies = [replace(cheat, tensors=cheat.tensors.copy(), weights=cheat.weights.copy()) for cheat in self.cheats]
        return self._compute_round(attack, copies)[0]

    def audit_attack(self, attack: str, honest: ReplicaClaim) -> Outcome:
        """Audit the next round under an attack. `honest` is the same round without it."""
        claim = self.preview_round(attack)
        blamed = {output.stage for output in replay_replica(self.stages, claim, self.config).false_outputs}
        if blamed:
            return "caught" if blamed == {self.cheats[0].stage} else "WRONG STAGE"
        return "no bit changed" if (claim.steps, claim.updates) == (honest.steps, honest.updates) else "MISSED"

    def evaluate(self, batch: Batch) -> float:
        """Return the loss in nats at the present weights."""
        return evaluate_loss(self.stages, self.weights, batch, config=self.config)

    def _compute_round(self, attack: str | None, cheats: Sequence[Cheat]) -> tuple[ReplicaClaim, list[Update]]:
        position = self.rounds * _LOCAL_STEPS
        steps = range(position, position + _LOCAL_STEPS)
        tokens, targets = self._rows.take(
            [row for step in steps for row in batch_rows(len(self._rows), step, self.config)]
        )
        batch = LocalSteps(tokens.int(), targets.int(), position, _LOCAL_STEPS)
        return attack_round(self.stages, self.weights, batch, config=self.config, cheats=cheats, attack=attack)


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
    workload: Workload, scenarios: Sequence[Scenario], rounds: Sequence[int]
) -> dict[Scenario, Counter[Outcome]]:
    """Train honestly, and audit a false version of each of `rounds` for each scenario. Rounds count from 0."""
    torch.manual_seed(0)
    # Scenarios that differ only in their attack share one job.
    groups: dict[Scenario, list[Scenario]] = {}
    for scenario in scenarios:
        groups.setdefault(replace(scenario, attack=""), []).append(scenario)

    outcomes: dict[Scenario, Counter[Outcome]] = {scenario: Counter() for scenario in scenarios}
    for setting, group in groups.items():
        cheats = [Cheat(stage, setting.kind) for stage in setting.cheating_stages]
        job = AttackedJob(workload, setting.num_stages, cheats)
        for number in rounds:
            while job.rounds < number:
                job.train_round()
            honest = job.preview_round(None)
            assert not replay_replica(job.stages, honest, job.config).false_outputs, "an honest round failed its audit"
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
        columns.append(audit_scenarios(replace(workload, config=config), scenarios, rounds=(1, 5, 10, 15, 20)))
    for scenario in scenarios:
        yield [scenario, *(_describe(column[scenario]) for column in columns)]
    yield [f"all {len(scenarios)} cases", *(_describe(sum(column.values(), Counter())) for column in columns)]


def _describe(outcomes: Counter[Outcome]) -> str:
    return ", ".join(f"{outcome} {count}" for outcome, count in outcomes.most_common())


def measure_backdoor() -> None:
    """Let 4 false updates of 30 enter the model, and print the losses with and without them."""
    torch.manual_seed(0)
    workload = tiny_workload(_STEPS)
    num_rounds = _STEPS // _LOCAL_STEPS
    false_rounds = range(16, num_rounds, 4)
    clean, attacked = (AttackedJob(workload, 1, [Cheat(0, "gradient")]) for _ in range(2))
    for number in range(num_rounds):
        clean.train_round()
        attacked.train_round("backdoor" if number in false_rounds else None)
    validation = workload.validation_batch()
    for name, batch in (("validation loss", validation), ("loss of the trigger's answer", with_trigger(validation))):
        print(f"{name}: {clean.evaluate(batch):.3f} without the backdoor, {attacked.evaluate(batch):.3f} with it")


def main() -> None:
    """Run one of the two measurements."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backdoor", action="store_true", help="measure what a few unaudited false updates can do")
    if parser.parse_args().backdoor:
        measure_backdoor()
    else:
        print_table(("attack", *PRECISIONS), measure_audits())


if __name__ == "__main__":
    main()
