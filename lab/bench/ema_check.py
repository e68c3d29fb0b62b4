"""How many honest steps does the EMA check flag, and which of its metrics see which attack?"""

from __future__ import annotations

import argparse
from collections import Counter, defaultdict

import torch

from lab.attacks.cheat import Cheat
from lab.attacks.updates import PAPER_ATTACKS
from lab.bench.caught import AttackedJob, digest_updates
from lab.harness.tables import print_table
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.verification.ema_check import EmaResult
from sentinel_market.verification.ema_metrics import METRICS
from testbed.workloads import Workload, commands_workload, tiny_workload

_ATTACKS = (*PAPER_ATTACKS, "times 10", "against the average", "1 % noise")
_NUM_PROBES = 5


def measure(workload: Workload, num_stages: int, *, with_attacks: bool) -> None:
    """Train honestly, and print the flags. With attacks, also screen false versions of a few evenly spaced steps."""
    torch.manual_seed(0)
    num_steps = workload.config.steps
    cheats = [Cheat(0, "gradient")]
    if num_stages > 1:
        cheats += [Cheat(0, "activation"), Cheat(1, "input_gradient")]
    job = AttackedJob(workload, num_stages, cheats if with_attacks else [])
    probes = {num_steps * (index + 1) // _NUM_PROBES - 1 for index in range(_NUM_PROBES)}

    counts: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    num_checked = num_flagged = 0
    for step in range(num_steps):
        if with_attacks and step in probes:
            _probe_attacks(job, counts)
        ema_result = job.train_step()
        num_checked += any(observation.thresholds for observation in ema_result.observations)
        if ema_result.flags:
            num_flagged += 1
            print(f"step {step + 1}: the {ema_result.flags[0]}", flush=True)

    print(f"{num_flagged} of {num_checked} honest steps after the warm-up were flagged")
    if with_attacks:
        columns = ("overflows", "false steps", "flagged", *METRICS)
        rows = ([*key, *(count[column] for column in columns)] for key, count in counts.items())
        print_table(("tensor", "attack", *columns), rows)


def _probe_attacks(job: AttackedJob, counts: dict[tuple[str, str], Counter[str]]) -> None:
    """Screen the next step under each attack, and count by the kind of tensor and the attack."""
    honest = digest_updates(job.preview_step(None))
    for cheat in job.cheats:
        for attack in _ATTACKS:
            try:
                claims = job.preview_step(attack, [cheat])
            except (
                NonFiniteError
            ):  # The next stage cannot go on, so a verifier audits its inputs without the EMA check.
                counts[cheat.kind, attack]["overflows"] += 1
                continue
            if digest_updates(claims) != honest:
                ema_result = job.screen(claims)
                counts[cheat.kind, attack].update({"false steps": 1, "flagged": int(bool(ema_result.flags))})
                counts[cheat.kind, attack].update(_outlying_metrics(ema_result))


def _outlying_metrics(ema_result: EmaResult) -> set[str]:
    """Return each metric that would flag the step if it were the only one."""
    return {
        metric
        for observation in ema_result.observations
        for metric, (lower, upper) in observation.thresholds.items()
        if not lower <= observation.metrics[metric] <= upper
    }


def main() -> None:
    """Run the measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stages", type=int, default=2)
    parser.add_argument("--steps", type=int, default=110)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--tiny", action="store_true", help="train a tiny model, and not SmolLM2-135M")
    parser.add_argument("--attacks", action="store_true", help="also count the false steps that each metric flags")
    arguments = parser.parse_args()
    workload = (tiny_workload if arguments.tiny else commands_workload)(arguments.steps, seed=arguments.seed)
    measure(workload, arguments.stages, with_attacks=arguments.attacks)


if __name__ == "__main__":
    main()
