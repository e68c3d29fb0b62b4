"""Compares a model's answers to validation prompts before and after its training, and computes task metrics.

The answers are generated greedily when a run has finished. Start at `evaluate_result`.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from statistics import fmean

import torch

from sentinel_market.engine.config.rewards import FIRST_STEP, Reward, TrainerState
from sentinel_market.engine.models.base_model import missing_disk_bytes, require_base_model, resolve_model
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.train.data.prepare import Sample
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.evaluation.generation import Answers, TextGenerator, split_episodes
from sentinel_market.train.evaluation.progress import ProgressCounter
from sentinel_market.train.evaluation.samples import (
    SAMPLES_SHOWN,
    answer_device,
    can_score,
    choose_answered,
    choose_varied,
    max_answer_tokens,
    require_answer_memory,
)
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.blobs import decode_trained
from sentinel_market.train.output.folder import add_evaluation
from sentinel_market.train.output.record import RunRecord, TaskMetric, read_record
from sentinel_market.train.output.weights import flatten_tensors
from sentinel_market.train.rewards.environments import LoadedEnvironment
from sentinel_market.train.rewards.grading import Grader, load_graders
from sentinel_market.train.rewards.inputs import Completion, Message
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.text import format_count

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class AnswerComparison:
    """A validation prompt with its reference answer, and the model's final answers before and after the run.

    With an environment, `before` and `after` are the transcripts of whole episodes.

    Attributes:
        chats: The messages that follow the prompt, before and after.
        reasoning: The thoughts that precede the two answers.
        cut_off: Which of "before" and "after" reached the limit on their tokens.
        scores: For each metric and reward that scores both answers, its scores before and after.
    """

    prompt: str
    expected: str
    before: str
    after: str
    chats: tuple[Sequence[Message], Sequence[Message]] = ((), ())
    reasoning: tuple[str, str] = ("", "")
    cut_off: tuple[str, ...] = ()
    scores: dict[str, tuple[float, float]] = field(default_factory=dict)


def evaluate_result(
    folder: Path,
    samples: Sequence[Sample],
    options: TrainOptions,
    *,
    start_blobs: Iterable[Blob] = (),
    graders: Sequence[Grader] = (),
    environment: LoadedEnvironment | None = None,
    announce: Callable[[str], None] = log.info,
) -> list[AnswerComparison]:
    """Answer validation prompts with the model before and after a run, and score the answers with `options.metrics`.

    With metrics, and in GRPO, the answers go to `samples.jsonl` in the folder, and the metrics to its record and card.

    Args:
        folder: The run's result.
        samples: The validation examples of its plan.
        start_blobs: The checkpoint from which it started, if that is not the base model. It is read only if needed.
        graders: Its rewards, which score the answers too.
        environment: Its environment, in which each answer is then a whole episode.
        announce: Called with each line of progress.

    Returns:
        The answers. Without metrics there are only a few, and none if they would take long, need a download of the
        base model, or not fit the device.

    Raises:
        UserError: The base model cannot be downloaded, or the folder cannot be written. The subclass
            InsufficientMemoryError means that the device cannot hold the model for the metrics, and RewardError
            that a function has failed.
    """
    record = read_record(folder)
    total_examples = sum(sample.has_prompt for sample in samples)
    try:
        samples = choose_answered(record.spec.model, samples, options)
        require_answer_memory(record.spec, samples, options)
    except ConfigError as error:
        if options.metrics:
            raise
        log.info("The sample answers are skipped, because %s.", error)
        return []
    if not samples:
        return []
    if not options.metrics and missing_disk_bytes(record.model):
        return []  # A few sample answers are not worth downloading the base model.
    announce(f"Answering {format_count(len(samples), 'validation prompt')} before and after training ...")

    progress = ProgressCounter("answers", 2 * len(samples), announce)
    max_tokens = max_answer_tokens(record.spec.training.sampling, samples, options)
    start_blobs = list(start_blobs)

    def answer(generator: TextGenerator, part: slice) -> AbstractContextManager[Answers]:
        return generator.answer(samples[part], environment, max_tokens, first_seed=part.start, advance=progress.advance)

    metric_graders = name_graders(load_graders(options.metrics))
    all_graders = name_graders(graders) | metric_graders
    state = TrainerState(record.end.steps, record.end.steps)  # A reward may depend on the step, so both get the last.
    comparisons: list[AnswerComparison] = []
    metrics = []
    try:
        for part in split_episodes(len(samples), environment):
            generator = TextGenerator.from_result(folder, device=answer_device(options))
            with ExitStack() as stack:
                after = stack.enter_context(answer(generator, part))
                generator.weights = torch.empty(0)  # The open context would keep the trained weights in memory.
                generator = _starting_model(generator, record, start_blobs)
                before = stack.enter_context(answer(generator, part))
                comparisons += map(_compare, samples[part], before.completions, after.completions)
                for name, grader in all_graders.items():
                    scores_before = score_answers(grader, samples[part], before, state)
                    scores_after = score_answers(grader, samples[part], after, state)
                    for index in scores_before.keys() & scores_after:
                        comparisons[part.start + index].scores[name] = scores_before[index], scores_after[index]
        for name, grader in metric_graders.items():
            metrics.append(_average(name, grader.reward, comparisons, total_examples=total_examples))
    finally:  # If a function fails, the user can still score the answers.
        if comparisons and (metric_graders or record.spec.training.sampling):
            lines = [json.dumps(asdict(comparison), ensure_ascii=False) + "\n" for comparison in comparisons]
            add_evaluation(folder, tuple(metrics), samples="".join(lines))
    return comparisons


def score_answers(
    grader: Grader, samples: Sequence[Sample], answers: Answers, state: TrainerState = FIRST_STEP
) -> dict[int, float]:
    """Return the scores by the sample's index, without those that the grader skips."""
    indices = [index for index, sample in enumerate(samples) if can_score(grader, sample)]
    scores = grader.score(
        [samples[index].row for index in indices],
        [answers.completions[index] for index in indices],
        environments=answers.environments,
        trainer_state=state,
    )
    return {index: score for index, score in zip(indices, scores, strict=True) if score is not None}


def choose_shown(comparisons: Sequence[AnswerComparison]) -> list[AnswerComparison]:
    """Return a few comparisons to print."""
    references = [comparison.expected for comparison in comparisons]
    return [comparisons[index] for index in choose_varied(references, SAMPLES_SHOWN)]


def _starting_model(trained: TextGenerator, record: RunRecord, start_blobs: Iterable[Blob]) -> TextGenerator:
    """Return the base model, or the checkpoint from which the run started."""
    model = record.spec.model
    tokenizer = load_tokenizer(resolve_model(record.model)[1], record.source.chat_template)
    require_base_model(model)
    blobs = list(start_blobs)[:-1]  # The last blob is the manifest.
    if blobs:
        weights = flatten_tensors(model, decode_trained(model, blobs))
    else:
        weights = make_initial_weights(model, 0, 1, record.spec.seed)
    return replace(trained, model=model, tokenizer=tokenizer, weights=weights)


def name_graders(graders: Sequence[Grader]) -> dict[str, Grader]:
    """Return graders by their names without a weight. Functions of the same name, such as lambdas, are numbered."""
    named: dict[str, Grader] = {}
    for number, grader in enumerate(graders, 1):
        name = grader.reward.name if grader.reward.is_python else str(replace(grader.reward, weight=1.0))
        if name in named and named[name] != grader:
            name = f"{name} {number}"
        named[name] = grader
    return named


def _compare(sample: Sample, before: Completion, after: Completion) -> AnswerComparison:
    answers = {"before": before, "after": after}
    return AnswerComparison(
        prompt=sample.prompt,
        expected=sample.answer,
        before=before.transcript or before.answer,
        after=after.transcript or after.answer,
        chats=(before.messages, after.messages),
        reasoning=(before.reasoning, after.reasoning),
        cut_off=tuple(name for name, answer in answers.items() if not answer.finished),
    )


def _average(name: str, metric: Reward, comparisons: Sequence[AnswerComparison], *, total_examples: int) -> TaskMetric:
    scored = [item for item in comparisons if name in item.scores]
    if not scored:
        return TaskMetric(name=name, examples=0, total_examples=total_examples, before=0.0, after=0.0)
    # The majority baseline is the score of a model that always gives the most common reference answer.
    most_common = max(Counter(item.expected for item in scored).values())
    majority = most_common / len(scored) if most_common > 1 and metric.needs_reference else 0.0
    return TaskMetric(
        name=name,
        examples=len(scored),
        total_examples=total_examples,
        cut_off=sum("after" in item.cut_off for item in scored),
        before=fmean(item.scores[name][0] for item in scored),
        after=fmean(item.scores[name][1] for item in scored),
        majority=majority,
    )
