"""Verifies that a result directory holds what its job produced. This is `sentinel model verify`.

Files are compared with the receipt, weights with the checkpoint of the last round record, and records with the chain.
Only the last comparison shows that the receipt itself is not forged.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.submitter.receipt import (
    BEST_FOLDER,
    BLOCK_BYTES,
    RECEIPT_FILE,
    BlockFingerprint,
    FileFingerprint,
    ResultReceipt,
    list_result_files,
    read_blocks,
    read_receipt,
)
from sentinel_market.submitter.records import describe_steps, paid_steps
from sentinel_market.submitter.replay import replay_result
from sentinel_market.train.models.base_model import require_base_model
from sentinel_market.train.models.layout import has_frozen_embedding
from sentinel_market.train.output import weights
from sentinel_market.train.output.blobs import BLOBS_FOLDER, read_checkpoints
from sentinel_market.train.output.folder import MERGED_ADAPTER
from sentinel_market.utils.errors import ChainMismatchError, ChainUnavailableError, MalformedError, UserError

_NOT_RECORDED: Final = re.compile(
    r"README\.md|(loss|reward)\.(csv|svg)|generation_config\.json|tokenizer(_config)?\.json|tokenizer\.model"
    rf"|(\w+/)?[\w-]+\.jinja|(samples|updates)\.jsonl|{BLOBS_FOLDER}/[0-9a-f]{{64}}"
)
"""The files that are not compared with the record here. Whoever reads a blob or an update checks its digest."""


@dataclass(frozen=True, kw_only=True)
class ResultCheck:
    """The outcome of all checks. If there are no problems, `sentences` says what was checked and what was not."""

    problems: tuple[str, ...] = ()
    sentences: tuple[str, ...] = ()
    confirmed_by_chain: bool = False


def verify_result(
    folder: Path, chain: ChainClient | None, *, replay: bool = False, num_audits: int = 0, device: str = "cpu"
) -> ResultCheck:
    """Check a result as far as possible. A chain that is gone is not a problem, and a local run has none.

    Args:
        chain: A client of the job's chain, or None to skip the comparison with it.
        replay: Also rebuild the weights from the workers' signed gradients.
        num_audits: The number of random steps to audit, which needs the job's compute class. It implies `replay`.

    Raises:
        UserError: A check that was asked for cannot be made.
    """
    if problems := find_changes(folder):
        return ResultCheck(problems=tuple(problems))
    receipt = read_receipt(folder)
    if receipt.local and not (replay or num_audits):
        return ResultCheck(
            sentences=(
                f"All {len(receipt.files)} files match the receipt.",
                f"The weights are those of its checkpoint after {receipt.steps} steps.",
                "NOT CHECKED: how they were trained, because a local run has no verifier and no chain.",
            )
        )
    sentences = [
        f"All {len(receipt.files)} files match the receipt. Nobody signs the tokenizer, the losses or the README.",
        f"The weights are those of record {len(receipt.records)} of job {receipt.job_number}, "
        f"after {receipt.steps} steps.",
    ]
    unchecked_reason = "no network can be reached"
    try:
        if chain is not None:
            problems = differences_from_chain(receipt, chain)
            unchecked_reason = ""
    except ChainMismatchError as error:
        unchecked_reason = str(error)
    except ChainUnavailableError:
        unchecked_reason = "the chain does not answer"
    if unchecked_reason:
        sentences.append(f"NOT CHECKED: that a chain has this job and these records, because {unchecked_reason}.")
        sentences.append("For a stranger's folder, join its network first.")
    else:
        sentences.append("The chain confirms the job's settings, verifiers, workers and records.")

    if not problems and (replay or num_audits):
        replayed = replay_result(folder, num_audits=num_audits, device=device)
        problems = list(replayed.problems)
        origin = "the checkpoint at the start" if receipt.spec.start.checkpoint else "the base"
        sentences.append(f"Every checkpoint follows to the bit from {origin} and the signed updates.")
        if replayed.audited:
            steps = describe_steps(replayed.audited, receipt.spec.parallelism.replicas)
            sentences.append(f"This machine has audited {steps}, and got the same bits.")
    if problems:
        return ResultCheck(problems=tuple(problems))
    return ResultCheck(sentences=(*sentences, *receipt.warnings()), confirmed_by_chain=not unchecked_reason)


def find_changes(folder: Path) -> list[str]:
    """Return one sentence for each difference between a result and its receipt. It needs no chain.

    Raises:
        UserError: The receipt cannot be read, or the comparison needs a base model that is not available.
    """
    receipt = read_receipt(folder)
    if changed_files := list(_compare_files(folder, receipt)):
        return changed_files
    if receipt.merged or has_frozen_embedding(receipt.spec):  # Then some weights come from the base model.
        require_base_model(receipt.model)
    try:
        return [*_check_record_chain(receipt), *_compare_weights(folder, receipt), *_check_best_folder(folder, receipt)]
    except (UserError, MalformedError) as error:
        return [str(error)]


def differences_from_chain(receipt: ResultReceipt, chain: ChainClient) -> list[str]:
    """Return one sentence for each difference between a receipt and the chain. A forger can invent a whole receipt.

    Raises:
        ChainMismatchError: This chain does not have the job.
        ChainUnavailableError: The chain does not answer.
    """
    if chain.domain != receipt.domain or chain.market.find_job_id(receipt.job_number) != receipt.job_id:
        raise ChainMismatchError("the network in use does not have this job")
    job = chain.market.get_job(receipt.job_id)
    differences = []
    if job.terms.job_file != receipt.spec.digest():
        differences.append("the job on the chain has other settings")
    if job.terms.verifiers != receipt.verifiers:
        differences.append("the job on the chain has other verifiers")
    if tuple(chain.market.list_records(job)[: len(receipt.records)]) != receipt.records:
        return [*differences, "the job on the chain has other records"]
    leases = (chain.market.get_lease(job.id, worker) for worker in paid_steps(receipt.records))
    signers = [(lease.id, lease.worker, lease.key) for lease in leases]
    if signers != [(signer.worker, signer.account, signer.key) for signer in receipt.signers]:
        differences.append("the job on the chain has other workers")
    return differences


def _compare_files(folder: Path, receipt: ResultReceipt) -> Iterator[str]:
    if (folder / RECEIPT_FILE).read_bytes() != receipt.to_bytes():
        yield f"{RECEIPT_FILE} was changed"
    present = list_result_files(folder)
    yield from (f"{name} was added" for name in present if name not in receipt.files)
    for name, file in receipt.files.items():
        if name in present and present[name].is_file():
            yield from (f"{name}: {change}" for change in _compare_bytes(present[name], file))
        else:
            yield f"{name} is missing"


def _compare_bytes(path: Path, file: FileFingerprint) -> Iterator[str]:
    """Yield a description of each block in which a file differs from its fingerprint, or of its wrong size."""
    if (size := path.stat().st_size) != file.size:
        yield f"it has {size} bytes, not {file.size}"
        return
    for number, (data, block) in enumerate(zip(read_blocks(path), file.blocks, strict=False)):
        if BlockFingerprint.from_bytes(data) == block:
            continue
        first = number * BLOCK_BYTES
        position = block.find_changed_byte(data)
        if position is None:
            last = first + len(data) - 1
            yield f"several of the bytes {first} to {last} were changed{_name_tensors(path, first, last)}"
        else:
            changed = first + position
            yield f"byte {changed} was changed{_name_tensors(path, changed, changed)}"


def _name_tensors(path: Path, first: int, last: int) -> str:
    """Return words that name the tensors in the bytes `first` to `last`, or "" without a safetensors header."""
    names: list[str] = []
    with path.open("rb") as file, suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
        header_size = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(min(header_size, 16 * BLOCK_BYTES)))
        spans = sorted((*entry["data_offsets"], name) for name, entry in header.items() if name != "__metadata__")
        data_start = file.tell()  # The offsets count from the end of the header.
        names = [name for begin, end, name in spans if begin <= last - data_start and first - data_start < end]
    if not names:
        return ""
    return f", in {names[0]}" if len(names) == 1 else f", in {names[0]} to {names[-1]}"


def _check_record_chain(receipt: ResultReceipt) -> Iterator[str]:
    """Yield a sentence for each record that names another job, or not the previous record as its parent."""
    for round_ in receipt.rounds():
        if (round_.record.job, round_.record.parent) != (receipt.job_id, round_.plan.parent):
            yield f"record {round_.number} does not follow the record before it"


def _check_best_folder(folder: Path, receipt: ResultReceipt) -> Iterator[str]:
    """Check the subfolder with the checkpoint of the lowest held-out loss, which is a result of its own."""
    if not receipt.has_best:
        return
    best = read_receipt(folder / BEST_FOLDER)
    is_of_same_job = best.spec == receipt.spec and best.records == receipt.records[: receipt.best_record]
    if best.has_best or not is_of_same_job or (receipt.local and best.steps != receipt.local.best_steps):
        named = f"step {receipt.local.best_steps}" if receipt.local else f"record {receipt.best_record}"
        yield f"{BEST_FOLDER} is not the checkpoint of {named}"
    else:
        yield from (f"{BEST_FOLDER}: {change}" for change in find_changes(folder / BEST_FOLDER))


def _compare_weights(folder: Path, receipt: ResultReceipt) -> Iterator[str]:
    """Yield each difference between the model's files and the recorded checkpoint."""
    model = receipt.model
    checkpoints = read_checkpoints(folder, receipt.spec, receipt.checkpoint)
    trained = weights.trained_tensors(model, [checkpoint.weights for checkpoint in checkpoints])
    checked: set[Path] = set()
    if model.method == "lora":
        adapter = folder / MERGED_ADAPTER if receipt.merged else folder
        checked |= {adapter / weights.ADAPTER_FILE, adapter / weights.ADAPTER_CONFIG_FILE}
        yield from _compare_tensors(weights.read_tensors(adapter, weights.ADAPTER_FILE), trained.items())
        folder_key = "" if model.is_on_hub else "base_model_name_or_path"
        yield from _compare_settings(adapter / weights.ADAPTER_CONFIG_FILE, weights.adapter_config(model), folder_key)
    if receipt.merged or model.method == "full":
        checked |= {*folder.glob(weights.FULL_MODEL_FILES), folder / weights.INDEX_FILE, folder / "config.json"}
        yield from _compare_tensors(
            weights.read_tensors(folder, weights.FULL_MODEL_FILES), weights.full_model_tensors(model, trained)
        )
        yield from _compare_settings(folder / "config.json", weights.full_model_config(model))
        if (folder / weights.INDEX_FILE).exists():
            files = [path.name for path in folder.glob(weights.FULL_MODEL_FILES)]
            weight_map = {name: file for file in files for name in weights.read_tensors(folder, file)}
            yield from _compare_settings(folder / weights.INDEX_FILE, {"metadata": {}, "weight_map": weight_map})
    for name, path in list_result_files(folder).items():
        is_in_best = receipt.has_best and name.startswith(f"{BEST_FOLDER}/")
        if path not in checked and not is_in_best and not _NOT_RECORDED.fullmatch(name):
            yield f"{name} was added"


def _compare_tensors(tensors: dict[str, Tensor], expected: Iterable[tuple[str, Tensor]]) -> Iterator[str]:
    for name, expected_tensor in expected:
        tensor = tensors.pop(name, None)
        if tensor is None or tensor.dtype != expected_tensor.dtype or not tensor.equal(expected_tensor):
            yield f"the tensor {name} does not follow from the base and the recorded checkpoint"
    yield from (f"the tensor {name} was added" for name in tensors)


def _compare_settings(path: Path, expected: Mapping[str, Any], folder_key: str = "") -> Iterator[str]:
    """Yield the settings of a JSON file that differ. The value of `folder_key` may be any absolute path."""
    try:
        settings = dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError, RecursionError):
        yield f"{path.name} cannot be read"
        return
    for key in sorted({*settings, *expected}, key=str):
        if folder_key and key == folder_key:
            # The base's folder differs between machines. But peft could take a relative path for a model on the Hub.
            matches = Path(str(settings.get(key))).is_absolute()
        else:
            matches = settings.get(key, ...) == expected.get(key, ...)
        if not matches:
            yield f"{path.name}: {key} is not as the job has it"
