"""Measure the peak memory of a swarm's verifier beside its quote, for several numbers of replicas.

The verifier, the coordinator and the chain are the real programs. This process computes the updates of all workers in
turn. They have 32 bits, and each is audited. A run has two rounds, each with an evaluation and an uploaded checkpoint.
The figure is the sum of the peaks of private memory, as in `lab.bench.memory`, of the verifier's three processes.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from lab.bench.memory import private_bytes
from lab.bench.programs import VERIFIER, post_job, process_tree
from lab.harness.corpus import small_llama, standard_library
from lab.harness.network import PASSWORD, WITHOUT_FEES, LabNetwork
from lab.harness.tables import print_table
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys import Keystore
from sentinel_market.node.catch_up import CachedState, CheckpointSource
from sentinel_market.node.snapshot import JobSnapshot, poll_job
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.messages import (
    Message,
    QualificationMessage,
    TensorMessage,
    UpdateMessage,
    encode_metrics,
    sign_message,
)
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.train.compute.classes import apply_settings, identify_class
from sentinel_market.train.config.boundaries import Direction
from sentinel_market.train.config.spec import DataSection, ParallelismSection, TrainingSection
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.engine.batches import Batch
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.inputs import train_batch, training_config
from sentinel_market.train.engine.memory import RESIDENT, replay_bytes
from sentinel_market.train.engine.metrics import step_metrics
from sentinel_market.train.engine.payloads import encode_update, save_output
from sentinel_market.train.engine.placement import make_stage
from sentinel_market.train.engine.stage import Stage
from sentinel_market.train.engine.step import Update, compute_pipeline_updates, with_activations, with_output_gradients
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.startup import with_deterministic_settings
from sentinel_market.verification.claims import StepClaim, digest_claim
from sentinel_market.verification.qualifying import compute_qualifying_claim

_ROUNDS: Final = 2
_PATIENCE_SECONDS: Final = 1800


class _Worker:
    """The holder of a slot, which only signs and uploads."""

    def __init__(self, network: LabNetwork, job_id: str, slot: int, cleanup: ExitStack) -> None:
        network.add_staked_party(name := f"worker-{job_id[:8]}-{slot}")
        account = network.identities[name].account
        self._key = cleanup.enter_context(Keystore(network.get_settings(name).keys_dir).use_hot(name, PASSWORD))
        chain = cleanup.enter_context(closing(ChainClient.connect(network.network, key=self._key)))
        self.lease = chain.market.claim_slot(job_id, slot, account)
        self.coordinator = cleanup.enter_context(connect_coordinator(chain, self._key, account=account))
        self._job_id = job_id

    def post(self, kind: type[Message], *, blob: bytes | None = None, **fields: Any) -> None:
        if blob is not None:
            self.coordinator.put_blob(self._job_id, blob)
            fields["blob"] = digest_blob(blob)
        message = kind.model_validate({"job": self._job_id, "worker": self.lease} | fields)
        self.coordinator.post_message(self._job_id, sign_message(self._key, message).envelope)


def _publish_update(
    spec: JobSpec,
    corpus: Corpus,
    replica: ReplicaPlan,
    *,
    stages: Sequence[Stage],
    weights: Sequence[Tensor],
    workers: Sequence[_Worker],
) -> None:
    """Compute a replica's update of one microbatch, and post the messages of all its stages."""
    config, batch = training_config(spec), train_batch(spec, corpus, replica.replica, replica.cursor)
    updates = compute_pipeline_updates(stages, weights, batch, config=config)

    def post(model: Stage, kind: type[Message], inputs: Batch, update: Update, **fields: Any) -> None:
        claim = StepClaim(weights[model.stage], inputs, update)
        fields["claim"] = digest_claim(model, claim, config, class_id=spec.compute_class.id)
        worker = workers[replica.members[model.stage].slot]
        worker.post(kind, run=replica.run, replica=replica.replica, cursor=replica.cursor, **fields)

    def post_tensor(model: Stage, direction: Direction, inputs: Batch, update: Update) -> None:
        [output] = update.outputs
        output = replace(output, input_gradient=None) if direction == "forward" else output
        blob = save_output(output if direction == "forward" else replace(output, activation=None))
        post(model, TensorMessage, inputs, Update((output,), None), blob=blob, direction=direction, microbatch=0)

    for model, update, previous in zip(stages, updates, replica.previous, strict=True):
        inputs = batch
        if not model.is_first:
            activations = [output.activation for output in updates[model.stage - 1].outputs]
            inputs = with_activations(batch, [activation for activation in activations if activation is not None])
        if not model.is_last:
            post_tensor(model, "forward", inputs, update)
            inputs = with_output_gradients(inputs, updates[model.stage + 1].outputs)
        if not model.is_first:
            post_tensor(model, "backward", inputs, update)
        loss, metrics = encode_metrics(step_metrics(update, config))
        fields = {"previous": previous, "loss": loss, "metrics": metrics, "compute_ms": 1}
        post(model, UpdateMessage, inputs, update, blob=encode_update(update), **fields)


def _peak_bytes(pid: int) -> int:
    """Return a process's private memory now, plus the amount by which its resident memory was higher at its peak."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    sizes = {name: 1024 * int(size) for name, size in re.findall(r"(VmHWM|VmRSS):\s+(\d+)", status)}
    return private_bytes(pid) + sizes.get("VmHWM", 0) - sizes.get("VmRSS", 0)


def measure(spec: JobSpec, corpus: Corpus) -> list[int]:
    """Run two rounds of a job, and return the peak of each of the verifier's processes in bytes."""
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        options = {**WITHOUT_FEES, "contact_seconds": _PATIENCE_SECONDS}
        network = cleanup.enter_context(LabNetwork(directory, options=options))
        job_id = post_job(network, spec, corpus.to_bytes())
        urls = network.url, network.network.rpc[0]
        network.start_program(VERIFIER, ["lab.bench.paced", "verifier", VERIFIER, "0", *urls])

        def wait_until(condition: Callable[[JobSnapshot], object]) -> JobSnapshot:
            while not condition(snapshot := poll_job(network.reader, job_id, spec, previous=None)):
                network.require_alive()
                time.sleep(2)
            return snapshot

        stages = [make_stage(spec, stage, "cpu", group=RESIDENT) for stage in range(spec.parallelism.stages)]
        claims = [compute_qualifying_claim(model, spec, corpus) for model in stages]
        snapshot = wait_until(lambda snapshot: snapshot.job.is_accepted)
        workers = [_Worker(network, job_id, slot, cleanup) for slot in range(len(snapshot.job.slots))]
        for model, claim in zip(stages, claims, strict=True):
            digests = digest_claim(model, claim, training_config(spec), class_id=spec.compute_class.id)
            for worker in workers[model.stage :: len(stages)]:
                worker.post(QualificationMessage, claim=digests)

        source = CheckpointSource(workers[0].coordinator, job_id, spec)
        snapshot = wait_until(lambda snapshot: len(snapshot.plan.replicas) == spec.parallelism.replicas)
        initial = [CachedState(Checkpoint.from_weights(claim.weights), steps=0, checkpoint=None) for claim in claims]
        for _ in range(_ROUNDS):
            records = list(network.reader.market.iter_records(snapshot.job))
            weights = [source.rebuild(model, records, cached=initial[model.stage]).weights for model in stages]
            for replica in snapshot.plan.replicas:
                _publish_update(spec, corpus, replica, stages=stages, weights=weights, workers=workers)
            rounds = snapshot.job.rounds
            snapshot = wait_until(lambda later, rounds=rounds: later.job.rounds > rounds)  # type: ignore[misc]
        assert snapshot.plan.recorded_steps == _ROUNDS * spec.rounds.checkpoint_steps, "an update was not merged"
        assert snapshot.plan.checkpoint is not None
        last_blob = source.read_manifest(snapshot.plan.checkpoint).stages[-1]
        wait_until(lambda _: workers[0].coordinator.has_blob(job_id, last_blob))
        return [_peak_bytes(process.pid) for process in process_tree(network.pids()[VERIFIER])]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("replicas", type=int, nargs="*", default=[2, 16])
    parser.add_argument("--stages", type=int, default=1)
    parser.add_argument("--local-steps", type=int, default=1)
    parser.add_argument("--layers", type=int, default=4, help="each has 3.4 million parameters")
    arguments = parser.parse_args()
    if (environment := with_deterministic_settings(os.environ)) != dict(os.environ):  # torch reads it when it loads.
        os.execve(sys.executable, sys.orig_argv, environment)
    apply_settings(1)
    model = small_llama(dim=512, num_layers=arguments.layers, num_heads=8, num_kv_heads=8, ffn_dim=1536, seq_len=16)
    corpus, rows = standard_library().corpus(model.seq_len), []
    for replicas in arguments.replicas:
        round_steps = replicas * arguments.local_steps
        spec = JobSpec(
            name="benchmark",
            model=model,
            data=DataSection(digest=corpus.digest, size=len(corpus.to_bytes())),
            training=TrainingSection(
                steps=(_ROUNDS + 1) * round_steps,  # The verifier must still run when it is measured.
                local_steps=arguments.local_steps,
                batch_size=1,
                bits=32,
                learning_rate=1e-4,
                eval_steps=round_steps,
                eval_sequences=1,
            ),
            parallelism=ParallelismSection(stages=arguments.stages, replicas=replicas),
            verification=VerificationSection(audit="all"),
            rounds=RoundsSection(
                steps=1, seconds=_PATIENCE_SECONDS, timeout_seconds=_PATIENCE_SECONDS, checkpoint_steps=round_steps
            ),
            compute_class=identify_class("cpu"),
        ).checked()
        peaks, quoted = measure(spec, corpus), replay_bytes(spec)
        sizes = (4 * model.trained_in_stage(1), sum(peaks), quoted)
        parts = " + ".join(f"{peak / 1e6:,.0f}" for peak in peaks)
        rows.append([str(replicas), *(f"{size / 1e6:,.0f}" for size in sizes), f"{quoted / sum(peaks):.2f}", parts])
    print_table(("replicas", "a replica's update, MB", "peak, MB", "quoted, MB", "quoted / peak", "processes"), rows)


if __name__ == "__main__":
    main()
