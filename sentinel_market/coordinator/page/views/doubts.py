"""Find the checkpoints of a job that precede its failed pay periods. `page/reader.py` calls these functions."""

from collections.abc import Sequence
from itertools import pairwise

from sentinel_market.engine.config.metrics import ValidationPoint, find_best
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.settlement import Payroll
from sentinel_market.protocol.verdict import is_trusted


def select_trusted(payroll: Payroll, recorded_steps: Sequence[int]) -> list[int]:
    """Return the steps of the trusted checkpoints, with 0 for the start. `recorded_steps` has those of each record."""
    return [0, *(steps for record, steps in enumerate(recorded_steps, start=1) if is_trusted(payroll, record))]


def find_last_kept(spec: JobSpec | None, trusted: Sequence[int], points: Sequence[ValidationPoint]) -> int:
    """Return the steps of the last checkpoint in `trusted` that the coordinator keeps, or 0 for the job's start.

    Args:
        trusted: The result of `select_trusted`.
        points: All evaluations of the job. See `services/retention.py` for the checkpoints that stay.
    """
    if spec is None:
        return 0
    if spec.rounds.keep_history:
        return trusted[-1]
    kept = [steps for before, steps in pairwise(trusted) if spec.count_saves(before, steps)]
    best = find_best(point for point in points if point.steps > 0)
    if best is not None and best.steps in trusted:
        kept.append(best.steps)
    return max(kept, default=0)
