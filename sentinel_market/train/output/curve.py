"""The curves of a run: `read_curves` gives the points that trackers get, and that a result has as CSV.

Steps are numbered as in the terminal: the first step from the base model is step 1. A validation value at step n was
measured after that step.
"""

from collections.abc import Iterable, Mapping

from sentinel_market.engine.config.metrics import StepMetrics, ValidationPoint, perplexity
from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.engine.config.training import training_config

CurvePoint = tuple[str, int]
"""The name of a curve, and the number of steps after which it was measured."""


def read_curves(
    spec: TrainSpec, metrics: Mapping[int, StepMetrics], validation: Iterable[ValidationPoint]
) -> dict[CurvePoint, float]:
    """Return the known points of all curves, such as `train/grad_norm` and `eval/loss`.

    `eval/num_sequences` is the number of validation sequences that `eval/loss` covers.

    Args:
        metrics: The metrics of each step, by its zero-based index in this run. Unknown names are ignored.
    """
    config = training_config(spec)
    points: dict[CurvePoint, float | None] = {}
    for position, values in metrics.items():
        step = spec.start.steps + position + 1
        loss = values.get("loss")
        points["train/loss", step] = loss
        points["train/grad_norm", step] = values.get("grad_norm")
        points["train/learning_rate", step] = config.learning_rate_at(position)
        points["train/perplexity", step] = None if loss is None else perplexity(loss)
        points["train/num_tokens", step] = spec.tokens_after(position + 1)
    for point in validation:
        if point.loss is None:
            continue
        step = spec.start.steps + point.steps
        points["eval/loss", step] = point.loss
        points["eval/perplexity", step] = perplexity(point.loss)
        points["eval/num_sequences", step] = spec.training.eval_sequences
        for number, loss in enumerate(point.source_losses, 1):
            points[f"eval/source_{number}/loss", step] = loss
    return {key: value for key, value in points.items() if value is not None}


def curve_csv(curves: Mapping[CurvePoint, float]) -> str:
    """Return a table with a row for each step and a column for each curve. An unknown value is an empty cell."""
    names = list(dict.fromkeys(name for name, _ in curves))
    lines = [",".join(["step", *names])]
    for step in sorted({step for _, step in curves}):
        cells = (f"{curves[name, step]:.9g}" if (name, step) in curves else "" for name in names)
        lines.append(",".join([str(step), *cells]))
    return "\n".join(lines) + "\n"
