"""Recognizes preference pairs, and measures a model on them as TRL's `DPOTrainer.evaluate` does."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain, islice
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.config.manifest import CheckpointManifest, with_manifest
from sentinel_market.engine.config.objectives import resolve_beta
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.objectives.dpo import summarize_rewards
from sentinel_market.train.data.loading.files import BrokenLine, Row
from sentinel_market.train.data.loading.sources import DataFile
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.train.data.tokenization.pairs import pair_layout
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.evaluation.progress import ProgressCounter
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.adapter import read_adapter
from sentinel_market.train.output.record import RunRecord
from sentinel_market.train.output.weights import flatten_tensors
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls

_INSPECTED_ROWS: Final = 20


def holds_pairs(files: list[DataFile], options: TrainOptions) -> bool:
    """Return whether `--map` or the first table has preference pairs. The rows that it reads go back into `files`."""
    if re.search(r"\b(chosen|rejected)\s*=", options.map):
        return True
    try:
        column_map = ColumnMap.parse(options.map, completion=options.completion, pairs=True)
    except ConfigError:  # The options select a single answer.
        return False
    for index, file in enumerate(files):
        if file.is_plain_file:
            continue
        rows = iter(file.rows)
        try:
            first_rows = list(islice(rows, _INSPECTED_ROWS))
        except ConfigError as error:
            files[index] = replace(file, rows=_fail_on_read(error))
            continue
        files[index] = replace(file, rows=chain(first_rows, rows))
        valid_rows = [row for row in first_rows if not isinstance(row, BrokenLine)]
        if valid_rows:
            return any(pair_layout(column_map.select(row), column_map) for row in valid_rows)
    return False


def _fail_on_read(error: ConfigError) -> Iterator[Row]:
    """Leave an error to the reader of the rows, which decides whether the file is skipped or refused."""
    yield from ()  # As a generator, this function raises only when the rows are read.
    raise error


def measure_pairs(
    generator: TextGenerator, record: RunRecord | None, pairs: Sequence[DocumentGroup]
) -> tuple[dict[str, float], str]:
    """Return the metrics under TRL's names, and a sentence about the reference model.

    Only a fine-tuned result, whose record is given, has a reference, and so rewards and a `loss`.

    Raises:
        ConfigError: The adapter from which a DPO run started is missing, or has changed.
    """
    if record is None or not record.model.is_pretrained:
        progress = ProgressCounter("answers", 2 * len(pairs))
        log_probabilities = _compute_log_probabilities(generator, pairs, progress)
        return _name_means(log_probabilities), "Only a fine-tuned result has a reference model, and so rewards."

    training = record.spec.training
    beta = training.beta if training.objective == "dpo" else resolve_beta("dpo", None)
    assert beta is not None
    reference_weights, reference_name = _load_reference(record)
    reference = replace(generator, model=record.model, weights=reference_weights)

    progress = ProgressCounter("answers", 4 * len(pairs))  # Both models score both answers.
    log_probabilities = _compute_log_probabilities(generator, pairs, progress)
    rewards = beta * (log_probabilities - _compute_log_probabilities(reference, pairs, progress))
    margins = rewards[:, 0] - rewards[:, 1]
    loss = float(functional.softplus(-margins).mean())
    metrics = {"loss": loss} | summarize_rewards(rewards) | _name_means(log_probabilities)
    return metrics, f"The DPO loss and the rewards have beta {beta:g}, and {reference_name} as their reference."


def _load_reference(record: RunRecord) -> tuple[Tensor, str]:
    """Return the trained weights of the reference model (fp32, shape [N]), and its name."""
    spec = record.spec
    require_base_model(record.model)
    is_dpo = spec.training.objective == "dpo"
    # A result that was pulled on another machine knows none of its sources.
    if is_dpo and spec.start.checkpoint and not record.source.vocabulary_digest:
        raise ConfigError("this result does not name its reference model; pull it where its job was posted")
    if not (is_dpo and record.source.adapter):
        return make_initial_weights(record.model, 0, 1, spec.seed), "the base model"

    name = f"the adapter of {escape_controls(record.source.adapter)}"
    way_out = "restore it, or measure only the chosen answers with --map prompt=COLUMN,completion=chosen"
    try:
        adapter = read_adapter(record.source.adapter)
        weights = flatten_tensors(spec.model, adapter.tensors)
    except ConfigError:
        raise ConfigError(f"the reference model, {name}, is not on this machine; {way_out}") from None
    # A continued run starts from a later checkpoint, so it has no digest of the adapter to compare.
    if not spec.start.steps:
        state, manifest = with_manifest([Checkpoint.from_weights(weights).to_bytes()])
        older_manifest = CheckpointManifest(stages=(digest_blob(state),)).to_bytes()  # Before protocol 31.
        if spec.start.checkpoint not in (digest_blob(manifest), digest_blob(older_manifest)):
            raise ConfigError(f"the reference model, {name}, has changed since the run; {way_out}")
    return weights, name


def _compute_log_probabilities(
    generator: TextGenerator, pairs: Sequence[DocumentGroup], progress: ProgressCounter
) -> Tensor:
    """Return the log-probability of each chosen and rejected answer in nats: fp64, shape [n, 2]."""
    documents = chain.from_iterable(pair.documents for pair in pairs)
    log_probabilities = []
    for targets in generator.compute_losses(documents):
        log_probabilities.append(-math.fsum(loss for _, loss in targets))
        progress.advance()
    return torch.tensor(log_probabilities, dtype=torch.float64).view(-1, 2)


def _name_means(log_probabilities: Tensor) -> dict[str, float]:
    chosen, rejected = log_probabilities.mean(dim=0).tolist()
    return {"logps/chosen": chosen, "logps/rejected": rejected}
