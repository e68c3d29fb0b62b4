"""Merge the updates of a round, and save the checkpoint after the outer step."""

from collections.abc import Sequence

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.merge import merge_round
from sentinel_market.engine.steps.payloads import encode_merged
from verifier.checkpoints.weights import count_start_rows
from verifier.rounds.state import VerifierState
from verifier.rounds.tracker import ReplicaTracker


def merge_updates(
    state: VerifierState, paid: Sequence[ReplicaTracker], *, checks_loss: bool
) -> tuple[bytes, tuple[int, ...]]:
    """Merge the updates of these replicas, except for the struck ones, and take the outer step.

    Args:
        checks_loss: Whether to run the loss check and the row check, which need the job's process.

    Returns:
        The manifest of the saved result, and the replicas that the loss check has left out, the worst first.

    Raises:
        NonFiniteError: The outer step overflows.
        ProcessFailedError: The job's process has failed. The call can be repeated.
    """
    context, checkpoints, snapshot = state.context, state.checkpoints, state.snapshot
    position = snapshot.plan.recorded_steps
    merged = [tracker for tracker in paid if tracker.suspicion is None]
    start_rows = count_start_rows(context, checkpoints) if checks_loss else 0
    with context.main_device.lock:  # A running replay is set aside.
        merge = merge_round(
            context.stages,
            [checkpoints.load_stage(snapshot, model) for model in context.stages],
            [[tracker.contributions[model.stage] for tracker in merged] for model in context.stages],
            config=training_config(context.session.spec),
            steps=range(position, position + sum(tracker.steps for tracker in paid)),
            common_rows=context.corpus.train if checks_loss else None,
            start_rows=start_rows,
        )
    updates = (encode_merged(update, clears_momentum=merge.clears_momentum) for update in merge.updates)
    manifest = checkpoints.write_manifest(
        [checkpoints.write_blob(*stage.to_parts()) for stage in merge.states],
        [stage.digest_weights() for stage in merge.states],
        [checkpoints.write_blob(update) for update in updates],
    )
    return manifest, tuple(merged[index].replica for index in merge.left_out)
