"""From a job of the network to its result on this machine."""

from __future__ import annotations

from pathlib import Path

from sentinel_market.chain.client import ChainClient
from sentinel_market.domain.job_settings import PPM
from sentinel_market.result.checkpoint import newest_checkpoint, published_steps
from sentinel_market.result.folder import write_result
from sentinel_market.result.receipt import Figures, Receipt
from sentinel_market.wire.http_client import CoordinatorClient


def pull(
    chain: ChainClient,
    coordinator: CoordinatorClient,
    job_id: int,
    folder: Path,
    *,
    merge: bool = False,
    base: Path | None = None,
) -> Receipt:
    """Write the job's newest checkpoint as ``write_result`` does. Raises ConfigError, ChainMismatch, PeerGone."""
    checkpoint = newest_checkpoint(chain, coordinator, job_id)
    steps = [one for one in published_steps(coordinator, job_id) if one.step <= checkpoint.record_step]
    losses = [one.loss for one in steps if one.loss is not None]
    workers = coordinator.workers(job_id)
    figures = Figures(
        tokens=checkpoint.steps * checkpoint.spec.step_tokens,
        first_loss=losses[0] if losses else None,
        last_loss=losses[-1] if losses else None,
        held_out_loss=steps[-1].validation_loss if steps else None,
        banned=len({one.account for one in workers if one.banned}),
    )
    # A pass is paid by its cost, so a share of the workers' pay is a share of the work.
    earned = {one.account: checkpoint.earned.get(one.account, 0) for one in workers}
    shares = {account: amount * PPM // sum(earned.values()) for account, amount in earned.items() if amount > 0}
    return write_result(folder, checkpoint, coordinator, figures, shares, merge=merge, base=base)
