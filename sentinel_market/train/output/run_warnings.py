"""The warnings about a run's training. The terminal shows them, and `run.json` and the model card keep them.

They are derived from the run's metrics, so they need no saved state. Each says what was measured, and guesses no cause.
A model card is public, so no warning has a path, a row of the data, or the text of an exception.

A result also keeps `RunSources.warnings`, which are about its data and its starting weights.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from sentinel_market.engine.config.metrics import StepMetrics, ValidationPoint
from sentinel_market.train.output.record import RunRecord
from sentinel_market.utils.text import format_count, shorten

LEFT_OUT_UPDATES: Final = "left_out_updates"
"""The metric of a local round that counts the updates which have failed the loss check."""
_MAX_WARNINGS: Final = 50
_MAX_CHARACTERS: Final = 1000


def list_result_warnings(record: RunRecord, metrics: Mapping[int, StepMetrics]) -> tuple[str, ...]:
    """Return a record's own warnings, followed by those about its steps, its validation and its sources.

    Args:
        metrics: The metrics of each step, by its zero-based index in this run.
    """
    warnings = list(record.warnings)
    num_left_out = sum(values.get(LEFT_OUT_UPDATES, 0) for values in metrics.values())
    if num_left_out:
        updates = format_count(round(num_left_out), "update")
        warnings.append(f"Up to step {record.end.steps}, the run left out {updates} that failed the loss check.")
    before = record.validation_before
    after = record.validation_after
    if is_worse(after, than=before):
        warnings.append(
            f"The validation loss got worse, from {before.loss:.6g} at step {record.spec.start.steps} "
            f"to {after.loss:.6g} at step {record.end.steps}, on {record.validation_coverage}."
        )
    return bound_warnings([*warnings, *record.source.warnings])


def bound_warnings(warnings: Iterable[str]) -> tuple[str, ...]:
    """Deduplicate untrusted warnings, make them printable, and limit their number and length."""
    distinct = list(dict.fromkeys(warnings))
    if len(distinct) > _MAX_WARNINGS:
        kept = distinct[: _MAX_WARNINGS - 1]
        distinct = [*kept, f"{len(distinct) - len(kept)} more warnings are left out."]
    return tuple(shorten(warning, _MAX_CHARACTERS) for warning in distinct)


def is_worse(point: ValidationPoint, *, than: ValidationPoint) -> bool:
    """Return whether both evaluations have a loss, and the first has the higher one."""
    return point.loss is not None and than.loss is not None and point.loss > than.loss
