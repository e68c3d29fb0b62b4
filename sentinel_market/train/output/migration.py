"""Brings the JSON that earlier releases wrote for a run into today's form: its spec, its record and its state.

The functions change parsed JSON in memory, and never a file. The JSON is untrusted, so they may raise one of
`SHAPE_ERRORS`. The caller's validation then reports the damage.

Releases 0.28 and 0.29 had DPO and GRPO. They wrote the fields of those objectives for every run.
"""

from collections.abc import Iterable
from typing import Any, Final, Literal, get_args

RemovedObjective = Literal["dpo", "grpo"]
SHAPE_ERRORS: Final = (LookupError, TypeError, AttributeError)
_TRAINING_FIELDS: Final = ("objective_args", "sampling", "loss_type", "scale_rewards", "mask_truncated_completions")
_POINT_FIELDS: Final = ("accuracy", "reward", "chosen_reward", "rejected_reward")


def migrate_spec(spec: Any) -> str | None:
    """Migrate a `TrainSpec`, and return its objective if that was DPO or GRPO."""
    _drop([spec["data"]], ["reward_digest"])
    if is_early_pipeline(
        spec["model"]["method"], spec["parallelism"]["stages"], spec["training"].get("local_steps", 0)
    ):
        spec["model"]["even_cut"] = True
    return _migrate_training(spec["training"])


def migrate_record(record: Any) -> None:
    """Migrate a `RunRecord`."""
    if objective := migrate_spec(record["spec"]):
        record["objective"] = objective
    _drop([record], ["first_reward", "last_reward"])
    _drop([record["source"]], ["tool_format"])
    _drop(record["validation"], _POINT_FIELDS)


def migrate_state(state: Any) -> str | None:
    """Migrate a `RunState`, and return its objective if that was DPO or GRPO. Release 0.28 saved no state."""
    command = state["command"]
    # `describe_command` leaves out the cut into stages, which release 0.30 stored with the model's configuration.
    _drop([command.get("another configuration of the model", {})], ["even_cut"])
    if isinstance(command.get("other data"), list):  # Its second digest was that of GRPO's reference answers.
        command["other data"] = command["other data"][0]
    _drop([state], ["sampled_step"])
    _drop(state["validation"], _POINT_FIELDS)
    return _migrate_training(state["training"])


def is_early_pipeline(method: str, stages: int, local_steps: int) -> bool:
    """Return whether a run is a fully trained pipeline of release 0.28 or 0.29, which must keep its cut into stages.

    The planner now gives every pipeline local steps, also in a local run. So a pipeline without them is old.
    """
    return method == "full" and stages > 1 and not local_steps


def _migrate_training(training: Any) -> str | None:
    objective: str = training.get("objective", "sft")
    if objective in ("sft", *get_args(RemovedObjective)):  # Any other value stays, so that the validation refuses it.
        _drop([training], ["objective", *_TRAINING_FIELDS])
    return objective if objective in get_args(RemovedObjective) else None


def _drop(sections: Iterable[Any], names: Iterable[str]) -> None:
    for section in sections:
        for name in names:
            section.pop(name, None)
