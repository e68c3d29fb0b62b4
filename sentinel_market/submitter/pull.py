"""Downloads a job's checkpoint, and writes a result folder with the model, its loss curve and a receipt."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from safetensors import SafetensorError
from torch import Tensor

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.metrics import find_best
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.engine.models.architecture import require_valid_architecture
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.steps.inputs import training_config
from sentinel_market.engine.steps.payloads import decode_completions, max_update_bytes
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.completions import Completions
from sentinel_market.network.transport.progress import show_transfer
from sentinel_market.node.catch_up import BlobMissingError, CheckpointSource
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import UpdateMessage
from sentinel_market.protocol.rounds import count_steps_by_lease, is_saved
from sentinel_market.submitter.cost import read_cost
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.receipt import Receipt, list_signers
from sentinel_market.submitter.statement import Statement
from sentinel_market.train.data.tokenization.template_option import make_saved_template, read_template_option
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.output.blobs import write_blob
from sentinel_market.train.output.folder import (
    atomic_folder,
    prepare_base,
    require_empty_folder,
    staging_folder,
    write_result,
)
from sentinel_market.train.output.record import BEST_FOLDER, CHECKPOINT_PREFIX, RunRecord, RunSources, read_record
from sentinel_market.train.output.rollouts import copy_rollouts
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, SentinelError
from sentinel_market.utils.mapped import Blob

log = logging.getLogger(__name__)


def pull_result(
    history: JobHistory,
    folder: Path,
    *,
    source: RunSources,
    merge: bool = False,
    record: int | None = None,
    chat_template: str = "",
    rollouts: Path | None = None,
) -> RunRecord:
    """Write a checkpoint of a job as a result. No file appears before all are written.

    Args:
        history: The job's history. The caller must have refreshed it.
        folder: A new or empty folder.
        source: The submitter's names for the model and the data.
        merge: Write the full model in place of an adapter.
        record: The number of the record whose checkpoint is written. By default the newest is written, and then
            each checkpoint of `save_steps` in a subfolder.
        chat_template: A value of `--chat-template`, which replaces the template of `source`.
        rollouts: The folder in which a `SampleReader` has saved episodes of the job.

    Raises:
        ConfigError: There is no such record, the base is not the job's, or the folder cannot be written.
        CoordinatorUnavailableError: The coordinator is away, or lacks a blob.
        MalformedError: A recorded checkpoint does not fit the job.
    """
    require_empty_folder(folder)
    number = _record_number(history, record)
    source, base_folder = prepare_base(history.spec, source, merge=merge)
    lacks_template = source.chat and not source.saved_template
    if chat_template or lacks_template:
        tokenizer = load_tokenizer(base_folder)
        tokenizer.chat_template = read_template_option(chat_template, tokenizer) or tokenizer.chat_template
        source = replace(source, saved_template=make_saved_template(tokenizer, []))

    receipt = _make_receipt(history, number)
    run = _make_run_record(history, receipt, source)
    if record is None and history.verdict.distrusts_model:
        best = history.find_best_round()
        run = run.model_copy(update={"continues_from_best": best is None or best.record.checkpoint != run.checkpoint})
    with staging_folder(folder) as staging:
        _save_checkpoint(history, staging, number)
        best_steps = _write_best(history, staging / BEST_FOLDER, run, base_folder=base_folder)
        run = run.model_copy(update={"best_steps": best_steps, "merged": merge and run.model.is_lora})
        receipt.write(staging)
        copy_rollouts(rollouts, staging)
        write_result(staging, run, history.metrics_until(number), base_folder=base_folder)
    # The result is complete by now, so a full disk or a broken connection cannot take it away.
    for round_ in history.rounds:
        if record is None and is_saved(history.spec, round_.record):
            target = folder / f"{CHECKPOINT_PREFIX}{history.spec.start.steps + round_.record.total_steps}"
            try:
                _write_subfolder(history, target, round_.number, source=source, base_folder=base_folder)
            except (SentinelError, OSError, SafetensorError) as error:
                log.warning("%s is left out (%s). `job pull --record %d` gets it.", target, error, round_.number)
    return read_record(folder)


def _record_number(history: JobHistory, record: int | None) -> int:
    number = history.job.number
    records = history.checkpoint_records
    if not records:
        raise ConfigError(f"job {number} has no checkpoint yet; `sentinel job watch {number}` shows how far it is")
    if record is not None and record not in records:
        raise ConfigError(
            f"job {number} has no checkpoint in record {record}; name one from {records[0]} to {records[-1]}"
        )
    return record or records[-1]


def _make_receipt(history: JobHistory, record: int) -> Receipt:
    """Return the receipt of the checkpoint in the record with this number."""
    records = tuple(history.records[:record])
    leases = [history.leases[worker] for worker in count_steps_by_lease(records)]
    fee_bps = history.chain.deployment.coordinator_fee_bps
    receipt = Receipt(
        job_id=history.job.id,
        job_number=history.job.number,
        domain=history.chain.domain,
        spec=history.spec,
        verifiers=history.job.terms.verifiers,
        allowed_workers=history.job.terms.allowed_workers,
        threshold=history.job.terms.threshold,
        records=records,
        statement=Statement.from_job(history.job, history.samples, history.verdict, fee_bps=fee_bps),
        signers=list_signers(leases),
        unaudited=tuple(history.unaudited_until(record)),
        due_records=history.due_records,
    )
    return receipt.with_proofs(proof for proof, _ in history.proofs)


def _make_run_record(history: JobHistory, receipt: Receipt, source: RunSources) -> RunRecord:
    """Return the trainer's record of a receipt's checkpoint, still without files."""
    metrics = history.metrics_until(len(receipt.records))
    steps = receipt.records[-1].total_steps
    first_steps = next((record.total_steps for record in receipt.records if record.work), 0)
    # A swarm has metrics only for the last step of each round.
    first_logged_step = first_steps - 1 if receipt.spec.round_kind.merges_updates else 0
    # If the coordinator has lost messages, the known steps may begin late or end early.
    first = metrics.get(first_logged_step, {})
    last = metrics.get(steps - 1, {})
    failures = [history.describe_verdict()] if history.verdict.distrusts_model else []
    return RunRecord(
        spec=receipt.spec.train_spec,
        source=source,
        end=receipt.end,
        first_loss=first.get("loss"),
        last_loss=last.get("loss"),
        first_reward=first.get("reward"),
        last_reward=last.get("reward"),
        validation=tuple(point for point in history.validation if point.steps <= steps),
        provenance=_describe_provenance(history, receipt) | {"cost of the job": str(read_cost(history))},
        warnings=(*failures, *receipt.warnings()),
    )


def _describe_provenance(history: JobHistory, receipt: Receipt) -> dict[str, str]:
    """Return the market's rows of the model card."""
    steps_by_account = receipt.steps_by_account()
    rows = {
        "job": str(receipt.job_number),
        "verdict": history.verdict.describe(),
        "workers' pay": str(history.books),
        # A class's name comes from a stranger's listing, so it must not be read as Markdown.
        "compute class": re.sub(r"[^\w .,()@+-]", " ", _describe_classes(history, receipt)),
        "replayed": "every step" if receipt.spec.audits_every_step else "only a sample of the steps",
        "audits": " ".join(tally.describe() for tally in receipt.audits),
    }
    pool = history.chain.pools.find_pool(history.job)
    if pool:
        rows["organized by"] = f"{pool.organizer}, in pool {pool.number}"
        pledges = history.chain.pools.list_pledges(pool.number)
        for pledge in sorted(pledges, key=lambda pledge: pledge.amount, reverse=True):
            rows[f"funded by {pledge.backer}"] = f"{100 * pledge.amount / pool.target:.2f} %"
    for account, steps in steps_by_account.items():
        rows[f"work done by {account}"] = f"{100 * steps / sum(steps_by_account.values()):.1f} %"
    return rows


def _describe_classes(history: JobHistory, receipt: Receipt) -> str:
    """Name the classes of the paid workers. If the feed has lost a worker's updates, all classes of the job count."""
    spec = receipt.spec
    taken: set[ComputeClass] = set()
    for signer in receipt.signers:
        taken.update(history.classes[signer.worker] or spec.classes)
    if len(taken) > 1:
        return f"{spec.describe_classes()}, so no local run has the bits of this model"
    return str(next(iter(taken), spec.compute_class))


def _write_best(history: JobHistory, folder: Path, last: RunRecord, *, base_folder: Path) -> int | None:
    """Write the checkpoint with the best validation result, and return its steps.

    Nothing is written if the best checkpoint is the first or the last, or if the coordinator no longer has it.
    The last checkpoint must also have an evaluation to compare with, except in a job that has ended early.
    If the last checkpoint is not to be trusted, `JobHistory.find_best_round` decides alone.
    """
    if history.verdict.distrusts_model:
        round_ = history.find_best_round()
        if round_ is None or round_.record.total_steps >= last.steps:
            return None
        return _write_subfolder(history, folder, round_.number, source=last.source, base_folder=base_folder)
    has_ended_early = history.job.has_ended and history.job.recorded_steps < history.job.terms.steps
    is_last_evaluated = any(point.checkpoint == last.checkpoint for point in last.validation)
    is_comparable = has_ended_early or is_last_evaluated
    best = find_best(last.validation)
    if best is None or not is_comparable:
        return None
    if best.steps == 0 or best.checkpoint == last.checkpoint:
        return None
    number = [record.checkpoint for record in history.records].index(best.checkpoint) + 1
    return _write_subfolder(history, folder, number, source=last.source, base_folder=base_folder)


def _write_subfolder(
    history: JobHistory, folder: Path, number: int, *, source: RunSources, base_folder: Path
) -> int | None:
    """Write a record's checkpoint as a result of its own. Return its steps, or None if the coordinator lacks it."""
    receipt = _make_receipt(history, number)
    run = _make_run_record(history, receipt, source)
    with suppress(BlobMissingError), atomic_folder(folder) as unfinished:
        _save_checkpoint(history, unfinished, number)
        receipt.write(unfinished)
        write_result(unfinished, run, history.metrics_until(number), base_folder=base_folder)
        return run.steps
    log.warning("The folder %s is left out, because the coordinator does not have its checkpoint.", folder.name)
    return None


def download_checkpoint(history: JobHistory, record: int) -> Iterator[Blob]:
    """Yield the blob of each stage of a record's checkpoint, and then its manifest.

    A checkpoint that was not uploaded is rebuilt from an earlier one and the updates since.

    Args:
        record: The record's number. With 0, it is the checkpoint from which the job starts.

    Raises:
        CoordinatorUnavailableError: The coordinator is away, or lacks a blob.
        MalformedError: The records do not fit the job.
    """
    spec = history.spec
    num_stages = history.spec.parallelism.stages
    require_valid_architecture(spec.model)
    source = CheckpointSource(history.coordinator, history.job.id, spec)
    checkpoint = history.records[record - 1].checkpoint if record else spec.start.checkpoint
    # After a swarm's first step, its manifests also name the merged updates. Any job can start from such a manifest.
    is_start = record == 0
    has_trained = not is_start and any(history.records[record - 1].cursors)
    has_updates = is_start or (spec.round_kind.merges_updates and has_trained)
    digests = []
    try:
        updates = source.read_manifest(checkpoint).updates if has_updates else ()
        for stage in range(num_stages):
            with show_transfer(history.coordinator, f"Downloading the checkpoint of stage {stage}"):
                blob = source.rebuild(_Layout(spec, stage), reversed(history.records[:record])).to_bytes()
            digests.append(digest_blob(blob))
            yield blob
    except BlobMissingError:
        raise _missing(history, f"the checkpoint of record {record}") from None
    yield CheckpointManifest(stages=tuple(digests), updates=updates).to_bytes()


def download_completions(history: JobHistory, update: UpdateMessage) -> Completions | None:
    """Return the completions of a step, if the job samples. Raises CoordinatorUnavailableError, MalformedError."""
    require_valid_architecture(history.spec.model)
    layout = _Layout(history.spec, 0)
    config = training_config(history.spec)
    blob = history.coordinator.get_blob(history.job.id, update.blob, max_bytes=max_update_bytes(layout, config))
    if blob is None:
        raise _missing(history, "an update")
    return decode_completions(blob, layout, config)


class _Layout(StageLayout):
    """A stage without its model. Its initial state needs the base model only if some of its weights train."""

    def __init__(self, spec: JobSpec, stage: int) -> None:
        num_stages = spec.parallelism.stages
        super().__init__(spec.model, stage, num_stages, get_parameter_specs(spec.model, stage, num_stages))

    def initial_weights(self, seed: int) -> Tensor:
        if self.section.method == "full" or self.section.trainable_tokens:
            require_base_model(self.section, self.stage, self.num_stages)
        return super().initial_weights(seed)


def _save_checkpoint(history: JobHistory, folder: Path, record: int) -> None:
    for blob in download_checkpoint(history, record):
        write_blob(folder, blob)


def _missing(history: JobHistory, name: str) -> BlobMissingError:
    way_out = "try again while the job's verifiers run, because they upload what they still have"
    if not history.spec.rounds.keep_history:
        way_out += ", but earlier checkpoints and updates are kept only in a job with --keep-history"
    return BlobMissingError(f"the coordinator does not have {name} of job {history.job.number}; {way_out}")
