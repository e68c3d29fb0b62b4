"""Compares a model's answers to held-out prompts before and after its training, and computes task metrics.

The answers are generated greedily when a run has finished. Start at `evaluate_result`.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean

from sentinel_market.train.config.graders import MAX_REWARD, Grader, cut_for_grading, parse_grader
from sentinel_market.train.config.options import TrainOptions
from sentinel_market.train.data.prepare import Sample
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.evaluation.generation import Answer, TextGenerator, choose_precision
from sentinel_market.train.evaluation.samples import (
    SAMPLES_SHOWN,
    answer_device,
    choose_answered,
    choose_varied,
    max_answer_tokens,
    require_answer_memory,
)
from sentinel_market.train.models.base_model import missing_disk_bytes, require_base_model, resolve_model
from sentinel_market.train.models.initialization import make_initial_weights
from sentinel_market.train.output.blobs import decode_checkpoints
from sentinel_market.train.output.folder import add_evaluation
from sentinel_market.train.output.record import RunRecord, TaskMetric, read_record
from sentinel_market.train.output.weights import flatten_tensors, trained_tensors
from sentinel_market.utils.errors import ConfigError

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class AnswerComparison:
    """A held-out prompt with its reference answer, and the model's answers before and after the run.

    Attributes:
        cut_off: Which of "before" and "after" reached the limit on their tokens.
        scores: For each grader that can read the reference answer, its scores before and after, from 0 to 1.
    """

    prompt: str
    expected: str
    before: str
    after: str
    cut_off: tuple[str, ...] = ()
    scores: dict[str, tuple[float, float]] = field(default_factory=dict)


def evaluate_result(
    folder: Path, samples: Sequence[Sample], options: TrainOptions, *, start_blobs: Sequence[bytes] = ()
) -> list[AnswerComparison]:
    """Answer held-out prompts with the model before and after a run, and score the answers with `options.metrics`.

    With metrics, and in GRPO, the answers go to `samples.jsonl` in the folder, and the metrics to its record and card.

    Args:
        folder: The run's result.
        samples: The held-out examples of its plan.
        start_blobs: The checkpoint from which it started, if that is not the base model.

    Returns:
        The answers. Without metrics there are only a few, and none if they would take long, need a download of the
        base model, or not fit the device.

    Raises:
        UserError: The base model cannot be downloaded, or the folder cannot be written. The subclass
            InsufficientMemoryError means that the device cannot hold the model for the metrics.
    """
    record = read_record(folder)
    try:
        samples = choose_answered(record.spec.model, samples, options)
        require_answer_memory(record.spec, samples, options)
    except ConfigError as error:
        if options.metrics:
            raise
        log.info("The sample answers are skipped, because %s.", error)
        return []
    if not samples or (not options.metrics and missing_disk_bytes(record.model)):
        return []

    sampling, device = record.spec.training.sampling, answer_device(options)
    metric_graders = list(map(parse_grader, options.metrics))
    graders = [*metric_graders, *(sampling.graders if sampling else ())]
    max_tokens = max_answer_tokens(record.spec, samples, options)
    answer = partial(_answer, samples=samples, max_tokens=max_tokens, is_graded_in_training=sampling is not None)
    before = answer(_starting_model(record, start_blobs, device))
    after = answer(TextGenerator.from_result(folder, device=device))
    comparisons = [_score(*items, graders=graders) for items in zip(samples, before, after, strict=True)]
    metrics = tuple(_average(name, comparisons) for name in dict.fromkeys(map(str, metric_graders)))
    if metrics or sampling:
        lines = [json.dumps(asdict(comparison), ensure_ascii=False) + "\n" for comparison in comparisons]
        add_evaluation(folder, metrics, samples="".join(lines))
    return comparisons


def choose_shown(comparisons: Sequence[AnswerComparison]) -> list[AnswerComparison]:
    """Return a few comparisons to print."""
    return [comparisons[index] for index in choose_varied([item.expected for item in comparisons], SAMPLES_SHOWN)]


def _starting_model(record: RunRecord, start_blobs: Sequence[bytes], device: str) -> TextGenerator:
    """Return the base model, or the checkpoint from which the run started."""
    model = record.spec.model
    tokenizer = load_tokenizer(resolve_model(record.model)[1], record.source.chat_template)
    require_base_model(model)
    if blobs := start_blobs[:-1]:  # The last one is the manifest.
        stages = [checkpoint.weights for checkpoint in decode_checkpoints(model, blobs)]
        weights = flatten_tensors(model, trained_tensors(model, stages))
    else:
        weights = make_initial_weights(model, 0, 1, record.spec.seed)
    precision = choose_precision(record.spec, device)
    return TextGenerator(model, tokenizer, weights, source=record.source, device=device, precision=precision)


def _answer(
    generator: TextGenerator, *, samples: Sequence[Sample], max_tokens: int, is_graded_in_training: bool
) -> list[Answer]:
    answers = generator.generate([sample.prompt_tokens for sample in samples], max_tokens)
    if not is_graded_in_training:
        return answers
    return [answer._replace(text=cut_for_grading(answer.text, max_tokens)) for answer in answers]


def _score(sample: Sample, before: Answer, after: Answer, *, graders: Sequence[Grader]) -> AnswerComparison:
    def score(grader: Grader, answer: Answer) -> float:
        return grader.score(answer.text, sample.answer, finished=answer.finished) / MAX_REWARD

    readable = [grader for grader in graders if not grader.check_reference(sample.answer)]
    return AnswerComparison(
        prompt=sample.prompt,
        expected=sample.answer,
        before=before.text,
        after=after.text,
        cut_off=tuple(name for name, answer in (("before", before), ("after", after)) if not answer.finished),
        scores={str(grader): (score(grader, before), score(grader, after)) for grader in readable},
    )


def _average(name: str, comparisons: Sequence[AnswerComparison]) -> TaskMetric:
    scored = [item for item in comparisons if name in item.scores]
    before, after = zip(*(item.scores[name] for item in scored), strict=True)
    most_common = max(Counter(item.expected for item in scored).values())
    majority = most_common / len(scored) if most_common > 1 and parse_grader(name).needs_reference else 0.0
    return TaskMetric(grader=name, examples=len(scored), before=fmean(before), after=fmean(after), majority=majority)
