"""Compares what a model answers to held-out prompts before and after its training, and computes task metrics.

The answers are generated greedily on this machine when a job has finished. Start at `evaluate_result`.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import fmean

from sentinel_market.submitter.quoting.quote import Quote
from sentinel_market.submitter.receipt import ResultReceipt, TaskMetric, read_receipt
from sentinel_market.train.config.graders import MAX_REWARD, Grader, cut_for_grading, parse_grader
from sentinel_market.train.data.prepare import Sample
from sentinel_market.train.evaluation.generation import Answer, TextGenerator, choose_precision, load_tokenizer
from sentinel_market.train.evaluation.samples import (
    SAMPLES_SHOWN,
    choose_varied,
    max_answer_tokens,
    measured_samples,
    require_answer_memory,
    shown_samples,
)
from sentinel_market.train.models.base_model import missing_disk_bytes, require_base_model, resolve_model
from sentinel_market.train.models.initialization import make_initial_weights
from sentinel_market.train.output.blobs import decode_checkpoints
from sentinel_market.train.output.folder import add_evaluation
from sentinel_market.train.output.weights import flatten_tensors, trained_tensors
from sentinel_market.utils.errors import ConfigError

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class AnswerComparison:
    """A held-out prompt with its reference answer, and the model's answers before and after the job.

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


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """The result of `evaluate_result`: a value for each of `Options.metrics`, and the answers behind them."""

    metrics: tuple[TaskMetric, ...]
    comparisons: tuple[AnswerComparison, ...]


def evaluate_result(quote: Quote, folder: str | Path) -> Evaluation:
    """Answer held-out prompts with the model before and after a job, and score the answers with `Options.metrics`.

    With metrics, and in GRPO, the answers go to `samples.jsonl` in the folder, and the metrics to its receipt and card.

    Args:
        quote: The quote from which the job was started.
        folder: The job's result.

    Returns:
        The metrics and the answers. Without metrics there are only a few answers, and none if they would take long.

    Raises:
        UserError: The base model cannot be downloaded, or the folder cannot be written. The subclass
            InsufficientMemoryError means that the device cannot hold the model for the metrics.
    """
    folder = Path(folder)
    options = quote.options
    if options.metrics:
        samples = measured_samples(quote.spec.model, quote.samples, options)
        require_answer_memory(quote.spec, samples, options)
        comparisons = _compare(quote, folder, samples)
    else:
        comparisons = compare_answers(quote, folder, SAMPLES_SHOWN)
    metrics = tuple(_average(name, comparisons) for name in dict.fromkeys(map(str, map(parse_grader, options.metrics))))
    if comparisons and (metrics or quote.spec.training.sampling):
        lines = [json.dumps(asdict(comparison), ensure_ascii=False) + "\n" for comparison in comparisons]
        add_evaluation(folder, metrics, samples="".join(lines))
    return Evaluation(metrics=metrics, comparisons=tuple(comparisons))


def compare_answers(quote: Quote, folder: Path, count: int) -> list[AnswerComparison]:
    """Give up to `count` held-out prompts to the model from which the job started, and to the result in `folder`.

    The list is empty if the quote has no samples, for a large model on a CPU, for a base model that would have to be
    downloaded, and if the device cannot hold the model.
    """
    try:
        samples = shown_samples(quote.spec.model, quote.samples, quote.options, count)
        require_answer_memory(quote.spec, samples, quote.options)
    except ConfigError as error:
        log.info("The sample answers are skipped, because %s.", error)
        return []
    if not samples or missing_disk_bytes(read_receipt(folder).model):
        return []
    return _compare(quote, folder, samples)


def choose_shown(comparisons: Sequence[AnswerComparison]) -> list[AnswerComparison]:
    """Return a few comparisons to print."""
    return [comparisons[index] for index in choose_varied([item.expected for item in comparisons], SAMPLES_SHOWN)]


def _compare(quote: Quote, folder: Path, samples: Sequence[Sample]) -> list[AnswerComparison]:
    sampling = quote.spec.training.sampling
    graders = [*map(parse_grader, quote.options.metrics), *(sampling.graders if sampling else ())]
    before = _answer(_starting_model(quote, read_receipt(folder)), samples, quote)
    after = _answer(TextGenerator.from_result(folder, device=quote.options.local_device), samples, quote)
    return [_score(sample, *answers, graders=graders) for sample, *answers in zip(samples, before, after, strict=True)]


def _starting_model(quote: Quote, receipt: ResultReceipt) -> TextGenerator:
    """Return the base model, or the checkpoint from which the job started."""
    model, device = receipt.spec.model, quote.options.local_device
    tokenizer = load_tokenizer(resolve_model(receipt.model)[1], receipt.source.chat_template)
    require_base_model(model)
    if blobs := quote.start_blobs[:-1]:  # The last one is the manifest.
        stages = [checkpoint.weights for checkpoint in decode_checkpoints(model, blobs)]
        weights = flatten_tensors(model, trained_tensors(model, stages))
    else:
        weights = make_initial_weights(model, 0, 1, receipt.spec.seed)
    precision = choose_precision(receipt.spec, device)
    return TextGenerator(model, tokenizer, weights, source=receipt.source, device=device, precision=precision)


def _answer(generator: TextGenerator, samples: Sequence[Sample], quote: Quote) -> list[Answer]:
    max_tokens = max_answer_tokens(quote.spec, samples, quote.options)
    answers = generator.generate([sample.prompt_tokens for sample in samples], max_tokens)
    if quote.spec.training.sampling is None:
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
