"""The worker's side of a single replica's rounds: an ordinary training loop that publishes every step.

1. A round record on the chain puts the worker on the roster, and names the checkpoint from which it starts.
2. In each step the worker computes a gradient, applies it, and publishes it as a signed update.
3. The verifier follows behind. It applies the same updates, and audits some of the steps.
4. Their next record ends the round, and pays for its steps.

The worker does not wait for that record. Its run goes on across rounds, until a worker of its pipeline changes.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial

from sentinel_market.engine.steps.checkpoint import Checkpoint, apply_gradient
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import Job
from worker.run import LeaseContext, TrainingRun


def train_run(context: LeaseContext, snapshot: JobSnapshot) -> None:
    """Train from the newest record until the run ends. Return at once if the worker is not on the roster.

    Raises:
        RunEndedError: The run is over. This is the normal way out.
        MalformedError: The recorded checkpoint cannot be used.
        ProcessFailedError: The job's process has failed.
    """
    replica = snapshot.plan.find_replica(context.lease_manager.lease.id)
    if replica is None:
        return
    run = TrainingRun(context, snapshot, replica)
    state = _load_checkpoint(context, run, snapshot.job)
    with closing(context.state):
        while True:
            run.wait_until_step_is_due()
            state = _train_step(run, state)
            context.state.note_step(state, run.cursor)


def _train_step(run: TrainingRun, state: Checkpoint) -> Checkpoint:
    """Train and publish one step, and return the weights and the optimizer state after it."""
    batch = run.read_batch()
    step_optimizer = partial(apply_gradient, run.model, state, config=run.config, position=run.cursor)

    # A worker that has restarted reuses the updates that it has published, so that it never signs a step twice.
    gradient = run.reuse_published_update(batch)
    if gradient is not None:
        return step_optimizer(gradient)

    with run.reporting_divergence():
        update, claim = run.compute_update(state.weights, batch)
        # Worker and verifier both step with the quantized gradient, so they have bit-identical weights.
        assert update.gradient is not None
        state = step_optimizer(update.gradient)
    run.publish_update(update, claim)
    return state


def _load_checkpoint(context: LeaseContext, run: TrainingRun, job: Job) -> Checkpoint:
    """Return this stage's weights and optimizer state in the job's newest record. Retry while the run lasts."""

    def after_step() -> None:
        context.pay_tracker.excuse_catching_up()
        run.require_running()

    return run.retry(partial(context.state.catch_up, job, wait=run.wait_after_error, after_step=after_step))
