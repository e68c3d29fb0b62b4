"""Measure the share that audit keys add to the CPU time of a worker's step on SmolLM2-135M, with LoRA and all weights.

A step is the passes, clipping, quantization, the claim's digests, the blob and AdamW. Its time varies by more than a
key costs, so the key is timed inside it. The control takes the same steps without keys, and must reach equal weights.
The *host's part* is the step without its passes, which is what remains for the CPU of a worker with a GPU.
"""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import torch

from lab.harness.workloads import Workload, commands_workload, store_weights
from sentinel_market.protocol.market import LeaseId
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.batches import make_batch
from sentinel_market.train.engine.checkpoint import Checkpoint, apply_gradient
from sentinel_market.train.engine.codecs.gradients import digest_block_sums
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.payloads import encode_update
from sentinel_market.train.engine.step import compute_update
from sentinel_market.train.models.base_model import resolve_model
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.verification.claims import StepClaim, digest_claim
from sentinel_market.verification.proofs import derive_audit_key

_DIGEST = "0" * 64


def _derive_address(secret: bytes) -> str:
    return derive_audit_key(secret, _DIGEST, LeaseId(0, 1)).address


def _train(model: StageModel, workload: Workload, *, with_keys: bool) -> tuple[str, dict[str, float]]:
    """Return the last checkpoint's digest, and a step's mean CPU seconds: in `all`, for its `passes` and its `key`."""
    config = workload.config
    seconds: dict[str, float] = defaultdict(float)

    def timed(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            start = time.process_time()
            result = function(*args)
            seconds[name] += (time.process_time() - start) / config.steps
            return result

        return call

    def take_step(state: Checkpoint, position: int) -> Checkpoint:
        rows = range(position * config.batch_size, (position + 1) * config.batch_size)
        batch = make_batch(workload.corpus.train, list(rows), config.microbatch_size)
        update = compute_update(model, state.weights, batch, config=config, with_secret=with_keys)
        if with_keys:
            timed("key", _derive_address)(update.secret)
        digest_claim(model, StepClaim(state.weights, batch, update), config, class_id=_DIGEST)
        digest_blob(encode_update(update))
        assert update.gradient is not None
        return apply_gradient(model, state, update.gradient, config=config, position=position)

    state = Checkpoint.initial(model, config.seed)
    with (
        patch("sentinel_market.train.engine.step.digest_block_sums", timed("key", digest_block_sums)),
        patch.object(model, "compute_outputs", timed("passes", model.compute_outputs)),
    ):
        for position in range(config.steps):
            state = timed("all", take_step)(state, position)
    return state.digest(), seconds


def main() -> None:
    """Print one line for each method."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=3, help="steps of each run")
    workload = commands_workload(parser.parse_args().steps)
    torch.set_num_threads(1)
    _derive_address(b"")  # This loads the curve's library, which a worker has done for its own key.
    print(f"A step has {workload.config.batch_size} sequences of up to {workload.section.seq_len} tokens.")
    full, _ = resolve_model(ModelSection(name=workload.section.name, method="full"))
    for section in (workload.section, store_weights(replace(full, seq_len=workload.section.seq_len))):
        model = StageModel(section)
        control_digest, control = _train(model, workload, with_keys=False)
        digest, seconds = _train(model, workload, with_keys=True)
        key = seconds["key"]
        rest = seconds["all"] - key
        on_host = rest - seconds["passes"]
        print(
            f"{section.method}: a step takes {seconds['all']:.2f} s, and {control['all']:.2f} s in the control. "
            f"Its key takes {1000 * key:.0f} ms, which adds {key / rest:.2%}, or {key / on_host:.1%} "
            f"to the host's part. The weights are {'equal' if digest == control_digest else 'DIFFERENT'}.",
            flush=True,
        )


if __name__ == "__main__":
    main()
