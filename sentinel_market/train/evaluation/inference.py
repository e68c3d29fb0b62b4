"""Uses a model without training it: `generate_text` answers a prompt, and `evaluate_model` measures it on a dataset."""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from statistics import fmean
from typing import Any

from sentinel_market.engine.config.fields import require_names, validate_values
from sentinel_market.engine.config.metrics import average_metrics
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.base_model import identify_weights, require_base_model, resolve_model
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.train.data.loading.sources import Data, DataSource, open_source
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.prepare import Sample, find_tool_format, make_samples
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.tokenization.documents import Document, DocumentGroup
from sentinel_market.train.data.tokenization.rows import EncodedRow, encode_files
from sentinel_market.train.data.tokenization.template_option import read_template_option
from sentinel_market.train.data.tokenizer import count_token_bytes, load_tokenizer, saved_stop_ids
from sentinel_market.train.data.truncation import cut_texts, truncate_examples
from sentinel_market.train.evaluation.generation import Answers, Prompt, TextGenerator, split_episodes
from sentinel_market.train.evaluation.pairs import holds_pairs, measure_pairs
from sentinel_market.train.evaluation.progress import ProgressCounter
from sentinel_market.train.evaluation.samples import answer_device, check_metrics, max_answer_tokens
from sentinel_market.train.evaluation.task_metrics import name_graders, score_answers
from sentinel_market.train.keywords import require_model_name
from sentinel_market.train.options import (
    DEFAULT_EPISODE_TOKENS,
    DEFAULT_MAX_TOKENS,
    EVALUATE_OPTIONS,
    ONLY_FOR_GRPO,
    TrainOptions,
)
from sentinel_market.train.output.record import RECORD_FILE, STATE_FOLDER, RunSources, read_record
from sentinel_market.train.rewards.environments import LoadedEnvironment, load_environment
from sentinel_market.train.rewards.grading import Grader, load_graders
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path
from sentinel_market.utils.text import escape_controls, format_count, shorten

_GroupScores = list[dict[str, float]]
"""For each answer to one row, its scores by name."""


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """A model's measurements on a dataset. `str` gives the report of `sentinel evaluate`.

    Attributes:
        loss: The mean cross-entropy of a target token, in nats, or the DPO loss of a preference pair. It is None if
            metrics or rewards were measured instead.
        perplexity: The exponential of the cross-entropy.
        bits_per_byte: The cross-entropy in bits for each UTF-8 byte of the targets, without special tokens. Unlike the
            loss, it compares models with different tokenizers.
        tokens: The number of target tokens. In a chat, only the answers count.
        seq_len: The length at which texts were split and examples truncated.
        metrics: The mean score of each metric that has scored an answer, by name. With rewards, also
            `reward`, `reward/best_of_N` for N samples of each row, and the metrics of episodes. Preference pairs have
            TRL's `rewards/*` and `logps/*`.
        rows: The number of rows in the data, including dropped ones. It is None if `tokens` has stopped the reading.
        scored_rows: The number of rows on which `loss` and each metric were measured, by name.
        notes: Sentences on the rows that were truncated or left out.
    """

    loss: float | None = None
    perplexity: float | None = None
    bits_per_byte: float | None = None
    tokens: int = 0
    seq_len: int = 0
    metrics: dict[str, float]
    rows: int | None
    scored_rows: dict[str, int]
    notes: list[str]

    def __str__(self) -> str:
        lines = list(self.notes)
        if self.tokens:
            lines.append(
                f"Loss {self.loss:.4f}, perplexity {self.perplexity:.2f}, on {self._describe_rows('loss')}: "
                f"{self.tokens:,} tokens in sequences of up to {self.seq_len}."
            )
        elif self.loss is not None:
            lines.append(f"DPO loss {self.loss:.4f} on {self._describe_rows('loss')}")
        if self.bits_per_byte is not None:
            lines.append(f"Bits per byte: {self.bits_per_byte:.4f}")
        for name, score in self.metrics.items():
            lines.append(f"Metric {escape_controls(name)}: {score:.4g} on {self._describe_rows(name)}")
        return "\n".join(lines)

    def _describe_rows(self, name: str) -> str:
        if self.rows is None:
            return f"only the first {format_count(self.scored_rows[name], 'row')}"
        return f"{self.scored_rows[name]:,} of {format_count(self.rows, 'row')}"


def generate_text(
    folder: str | Path,
    prompt: Prompt,
    *,
    max_tokens: int | None = None,
    temperature: float | None = None,
    row: dict[str, Any] | None = None,
    environment_factory: Any = None,
    tools: Any = (),
    device: str | None = None,
    **unknown: object,
) -> Completion:
    """Answer a prompt, continue a text, or play an episode. See `sentinel_market.generate`."""
    require_names(unknown, ())
    if not isinstance(prompt, str | list | tuple):
        raise ConfigError(f"the prompt is {prompt!r:.80}; pass one string, or a list of messages")
    options = TrainOptions(max_tokens=max_tokens, device=device)  # This validates both.
    environment = load_environment(environment_factory, tools or ())
    generator = TextGenerator.from_result(expand_path(require_model_name(folder)), device=answer_device(options))
    if temperature is None:  # Texts are sampled, because a greedy text soon repeats itself.
        temperature = 0.0 if generator.source.chat else 0.7
    _require_environment(generator, environment)
    if environment:
        sample = generator.open_prompt(prompt, row or {}, environment)
        max_tokens = max_tokens or _default_max_tokens(generator, environment)
        with generator.answer([sample], environment, max_tokens, temperature=temperature) as answers:
            return answers.completions[0]
    (completion,) = generator.generate([generator.prompt(prompt)], max_tokens or 200, temperature)
    if generator.source.chat:
        return completion
    return replace(completion, answer=completion.text, reasoning="", transcript=f"{prompt}{completion.text}")


def evaluate_model(model: str | Path, data: Data, values: Mapping[str, Any]) -> Evaluation:
    """Measure a model on a stream of rows. See `sentinel_market.evaluate`."""
    require_names(values, EVALUATE_OPTIONS)
    # GRPO's options are kept apart, because `TrainOptions` refuses them without that objective.
    grpo = validate_values(TrainOptions, {name: values[name] for name in values.keys() & ONLY_FOR_GRPO})
    options = TrainOptions(**{name: values[name] for name in values.keys() - grpo})
    if options.tokens and (grpo or options.metrics or options.metric_examples):
        raise ConfigError(f"--tokens {options.tokens} only stops a loss early; remove it, and use --metric-examples")
    source = open_source(data)
    generator = _load_generator(require_model_name(model), answer_device(options))
    if options.chat_template:
        generator.tokenizer.chat_template = read_template_option(options.chat_template, generator.tokenizer)
        generator = replace(generator)  # `__post_init__` derives the encoder and the stop tokens again.
    if grpo or (generator.sampling and not options.tokens):
        return _evaluate_rewards(generator, source, options, grpo)

    pairs = holds_pairs(source.evaluation_files, options)
    column_map = ColumnMap.parse(options.map, prompt=options.prompt, completion=options.completion, pairs=pairs)
    data_rows = _Rows(source, column_map, generator, options=options)
    if options.metrics:
        return _evaluate_metrics(generator, data_rows, options)
    if pairs:
        return _evaluate_pairs(generator, data_rows, options, folder=expand_path(require_model_name(model)))
    return _evaluate_loss(generator, data_rows, options)


class _Rows:
    """The rows to evaluate, with the report on those that are changed or dropped."""

    def __init__(
        self, source: DataSource, column_map: ColumnMap, generator: TextGenerator, *, options: TrainOptions
    ) -> None:
        self.report = DataReport(left_out=source.left_out)
        self.are_pairs = column_map.pairs
        self._options = options
        self._num_usable = 0
        self._rows = encode_files(
            source.name, source.evaluation_files, column_map=column_map, encoder=generator.encoder, report=self.report
        )

    def read(self) -> Generator[EncodedRow, None, None]:
        """Yield all rows, or a seeded sample of `metric_examples`. The report is complete when this ends or closes."""
        limit = self._options.metric_examples
        if limit is None:
            yield from self._rows
            return
        # The rows with the lowest random keys are a uniform sample, and only they stay in memory.
        keys = random.Random(self._options.seed)
        sample = heapq.nsmallest(limit, enumerate(self._read_with_progress()), key=lambda _: keys.random())
        for _, row in sorted(sample):
            yield row

    def _read_with_progress(self) -> Iterator[EncodedRow]:
        progress = ProgressCounter("rows read", None)
        for row in self._rows:
            self._num_usable += 1
            yield row
            progress.advance()

    def list_notes(self) -> list[str]:
        """Return the sentences on the rows that were not measured as they are."""
        notes = self.report.remarks()
        limit = self._options.metric_examples
        if limit and limit < self._num_usable:
            notes.append(
                f"This is a random sample of {limit:,} of {self.report.rows:,} rows, with seed {self._options.seed}."
            )
        return notes


def _evaluate_loss(generator: TextGenerator, rows: _Rows, options: TrainOptions) -> Evaluation:
    """Measure the cross-entropy of the target tokens."""
    seq_len = min(options.seq_len or generator.model.seq_len or 2048, generator.max_length)
    num_rows = 0

    def truncate(stream: Iterable[EncodedRow]) -> Iterator[Document]:
        nonlocal num_rows
        for row in stream:
            try:
                groups = truncate_examples("", [row], seq_len, max_seq_len=seq_len, report=rows.report)
            except ConfigError:  # The row is dropped, which the report shows.
                continue
            num_rows += 1
            for group in cut_texts(groups, seq_len):
                yield from group.documents

    token_bytes = count_token_bytes(generator.tokenizer)
    progress = ProgressCounter("tokens", options.tokens)
    total_loss = text_loss = 0.0
    tokens = text_bytes = 0
    with closing(rows.read()) as stream:
        targets = chain.from_iterable(generator.compute_losses(truncate(stream)))
        for token, token_loss in islice(targets, options.tokens):
            total_loss += token_loss
            tokens += 1
            if token_bytes.get(token):  # A special token has no bytes.
                text_loss += token_loss
                text_bytes += token_bytes[token]
            progress.advance()
    if not tokens:
        raise ConfigError(f"every prompt is longer than {seq_len} tokens; {_advise_on_length(generator, seq_len)}")

    notes = rows.list_notes()
    has_stopped = tokens == options.tokens
    if has_stopped:
        notes.append("--tokens reads only the beginning of the data. --metric-examples takes a random sample.")
    loss = total_loss / tokens
    return Evaluation(
        loss=loss,
        perplexity=math.exp(min(loss, 700)),  # The loss of a diverged model would overflow.
        bits_per_byte=text_loss / math.log(2) / text_bytes if text_bytes else None,
        tokens=tokens,
        seq_len=seq_len,
        metrics={},
        rows=None if has_stopped else rows.report.rows,
        scored_rows={"loss": num_rows},
        notes=notes,
    )


def _advise_on_length(generator: TextGenerator, seq_len: int) -> str:
    return "raise --seq-len" if seq_len < generator.max_length else "the model reads no more, so shorten the rows"


def _evaluate_pairs(generator: TextGenerator, rows: _Rows, options: TrainOptions, *, folder: Path) -> Evaluation:
    """Measure the implicit rewards of preference pairs. Long pairs are dropped, as truncated answers may be equal."""
    if options.tokens:
        raise ConfigError(f"--tokens {options.tokens} cannot limit preference pairs; use --metric-examples")
    seq_len = min(options.seq_len or generator.max_length, generator.max_length)
    pairs = []
    for row in rows.read():
        if all(len(side) <= seq_len for side in row.group.documents):
            pairs.append(row.group)
        else:
            rows.report.drop(f"a side of the pair is longer than {seq_len} tokens", row.group.location)
    if not pairs:
        raise ConfigError(f"every pair has a side of over {seq_len} tokens; {_advise_on_length(generator, seq_len)}")

    record = read_record(folder) if (folder / RECORD_FILE).exists() else None
    metrics, note = measure_pairs(generator, record, pairs)
    scored_rows = dict.fromkeys(metrics, len(pairs))
    loss = metrics.pop("loss", None)
    notes = [*rows.list_notes(), note]
    return Evaluation(
        loss=loss, seq_len=seq_len, metrics=metrics, rows=rows.report.rows, scored_rows=scored_rows, notes=notes
    )


def _evaluate_metrics(generator: TextGenerator, rows: _Rows, options: TrainOptions) -> Evaluation:
    """Score a greedy answer to each row. The reference is the row's first answer, or a pair's chosen answer."""
    groups = []
    for row in rows.read():
        group = row.group
        if group.is_text:
            rows.report.drop("it has no prompt to answer", group.location)
            continue
        if not rows.are_pairs and _count_answers(group) > 1:
            rows.report.notes["only the first answer of the chat is scored"] += 1
        groups.append(replace(group, documents=group.documents[:1]))
    samples = _make_answerable_samples(generator, groups, rows.report)
    notes = check_metrics(generator.model, samples, options, may_call=True)
    graders = name_graders(load_graders(options.metrics))
    max_tokens = max_answer_tokens(generator.sampling, samples, options)
    scores, answer_notes = _answer_and_score(generator, samples, graders, max_tokens=max_tokens)
    return _summarize_scores(scores, rows, notes + answer_notes)


def _count_answers(group: DocumentGroup) -> int:
    """Count the spans of target tokens."""
    count = 0
    for document in group.documents:
        is_start = document.learned[1:] & ~document.learned[:-1]
        count += int(is_start.sum())
    return count


def _make_answerable_samples(generator: TextGenerator, groups: list[DocumentGroup], report: DataReport) -> list[Sample]:
    """Return a sample for each group of one document, unless its prompt leaves no room for an answer."""
    samples = []
    for group, sample in zip(groups, make_samples(groups, generator.encoder, pairs=False), strict=True):
        if len(sample.prompt_tokens) < generator.max_length:
            samples.append(sample)
        else:
            report.drop(f"the prompt fills the model's context of {generator.max_length} tokens", group.location)
    if groups and not samples:
        raise ConfigError(f"every prompt fills the model's context of {generator.max_length} tokens; shorten them")
    return samples


def _evaluate_rewards(
    generator: TextGenerator, source: DataSource, options: TrainOptions, grpo: Mapping[str, Any]
) -> Evaluation:
    """Score a model's answers or episodes as GRPO would. `grpo` has the options of GRPO that the user has given."""
    environment = load_environment(grpo.get("environment_factory"), grpo.get("tools", ()))
    _require_environment(generator, environment)
    rewards = _choose_rewards(generator, load_graders(grpo.get("rewards", ())), options)
    if environment:
        rewards += environment.graders
    graders = name_graders(rewards + load_graders(options.metrics))
    if not graders:
        raise ConfigError("nothing scores the answers; add --reward FILE.py:FUNCTION, or e.g. --reward number")

    column_map = ColumnMap.parse(options.map, prompt=options.prompt, completion=options.completion, prompts=True)
    column_map = replace(column_map, has_code=True, environment=environment.spec if environment else None)
    rows = _Rows(source, column_map, generator, options=options)
    groups = [row.group for row in rows.read()]
    generator.tool_format = find_tool_format(groups, generator.encoder, column_map)
    samples = _make_answerable_samples(generator, groups, rows.report)
    all_metrics = [grader.reward for grader in graders.values()]
    notes = check_metrics(generator.model, samples, replace(options, metrics=all_metrics), may_call=False)

    if "max_tool_calling_iterations" in grpo:
        generator.max_tool_calling_iterations = grpo["max_tool_calling_iterations"]
    group_size = grpo.get("group_size", 1)
    scores, answer_notes = _answer_and_score(
        generator,
        samples,
        graders,
        max_tokens=options.max_tokens or _default_max_tokens(generator, environment),
        rewards=rewards,
        environment=environment,
        group_size=group_size,
        temperature=grpo.get("temperature", 1 if group_size > 1 else 0),
    )
    return _summarize_scores(scores, rows, notes + answer_notes)


def _choose_rewards(generator: TextGenerator, given: tuple[Grader, ...], options: TrainOptions) -> tuple[Grader, ...]:
    """Add the built-in rewards of a GRPO result to the user's, unless the user has named a built-in reward."""
    if not generator.sampling or not all(grader.reward.is_python for grader in given):
        return given
    trained = generator.sampling.rewards
    functions = [str(reward) for reward in trained if reward.is_python and not reward.is_get_reward]
    if functions and not (given or options.metrics):
        raise ConfigError(f"a result holds no code; name {shorten(', '.join(functions))} with --reward")
    return given + tuple(Grader(reward) for reward in trained if not reward.is_python)


def _answer_and_score(
    generator: TextGenerator,
    samples: list[Sample],
    graders: Mapping[str, Grader],
    *,
    max_tokens: int,
    rewards: Sequence[Grader] = (),
    environment: LoadedEnvironment | None = None,
    group_size: int = 1,
    temperature: float = 0.0,
) -> tuple[list[_GroupScores], list[str]]:
    """Answer each sample `group_size` times. Return the scores of each, and notes on cut-off and unscored answers."""
    num_answers = group_size * len(samples)
    progress = ProgressCounter("answers", num_answers)
    groups: list[_GroupScores] = [[] for _ in samples]
    num_cut_off = 0
    num_scored: Counter[str] = Counter()
    for _ in range(group_size):
        for part in split_episodes(len(samples), environment):
            with generator.answer(
                samples[part],
                environment,
                max_tokens,
                temperature=temperature,
                first_seed=part.start,
                advance=progress.advance,
            ) as answers:
                part_scores = _score_rows(graders, rewards, samples[part], answers)
            num_cut_off += sum(not completion.finished for completion in answers.completions)
            for group, scores in zip(groups[part], part_scores, strict=True):
                group.append(scores)
                num_scored.update(scores.keys())

    notes = []
    if num_cut_off:
        notes.append(f"{num_cut_off:,} of {num_answers:,} answers were cut off; --max-tokens is {max_tokens}.")
    for name in graders:
        if num_scored[name] < num_answers:
            notes.append(f"{escape_controls(name)} has scored only {num_scored[name]:,} of {num_answers:,} answers.")
    return groups, notes


def _summarize_scores(groups: list[_GroupScores], rows: _Rows, notes: list[str]) -> Evaluation:
    """Average each metric over the answers that it has scored, and count their rows."""
    answers = list(chain.from_iterable(groups))
    metrics = dict(average_metrics(answers))
    if metrics.get("tools/call_frequency"):  # The failures are a share of the calls, and not of the answers.
        shares = [scores["tools/failure_frequency"] for scores in answers]
        calls = [scores["tools/call_frequency"] for scores in answers]
        metrics["tools/failure_frequency"] = fmean(shares, weights=calls)
    scored_rows = dict.fromkeys(metrics, 0)
    best_rewards = []
    for group in groups:
        for name in set(chain.from_iterable(group)):
            scored_rows[name] += 1
        rewards = [scores["reward"] for scores in group if "reward" in scores]
        if rewards:
            best_rewards.append(max(rewards))
    group_size = len(groups[0])
    if group_size > 1 and best_rewards:
        name = f"reward/best_of_{group_size}"
        metrics[name] = fmean(best_rewards)
        scored_rows[name] = len(best_rewards)
    return Evaluation(metrics=metrics, rows=rows.report.rows, scored_rows=scored_rows, notes=rows.list_notes() + notes)


def _score_rows(
    graders: Mapping[str, Grader], rewards: Sequence[Grader], samples: list[Sample], answers: Answers
) -> list[dict[str, float]]:
    """Return each answer's scores by name, the weighted sum of its `rewards`, and the batch's metrics."""
    rows: list[dict[str, float]] = [{} for _ in samples]
    for name, grader in graders.items():
        # The weighted sum is called "reward", so a function of that name gets a prefix.
        key = "rewards/reward" if rewards and name == "reward" else name
        weight = grader.reward.weight * rewards.count(grader)  # As in training, a repeated reward adds up.
        for index, score in score_answers(grader, samples, answers).items():
            if grader in rewards:
                rows[index]["reward"] = rows[index].get("reward", 0) + weight * score
            rows[index][key] = score
    return [row | answers.metrics for row in rows]


def _require_environment(generator: TextGenerator, environment: LoadedEnvironment | None) -> None:
    trained = generator.sampling and generator.sampling.environment
    if trained and not environment:
        raise ConfigError(
            f"the agent needs {shorten(str(trained))}, and a result holds no code; name it with --environment or --tool"
        )


def _default_max_tokens(generator: TextGenerator, environment: LoadedEnvironment | None) -> int:
    if generator.sampling:
        return generator.sampling.max_tokens
    return DEFAULT_EPISODE_TOKENS if environment else DEFAULT_MAX_TOKENS


def _load_generator(name: str, device: str) -> TextGenerator:
    folder = expand_path(name)
    if (folder / RECORD_FILE).exists() or (folder / STATE_FOLDER).exists():
        return TextGenerator.from_result(folder, device=device)
    # A base model gets an untrained adapter, which changes no output. Its weights then count as frozen, so they stay
    # memory-mapped and quantized.
    model, folder = resolve_model(ModelSection(name=name))
    model = identify_weights(model)
    if not model.is_pretrained:
        raise ConfigError(f"{name} has no weights; train it first, and evaluate the result")
    require_base_model(model)
    return TextGenerator(
        model,
        load_tokenizer(folder),
        make_initial_weights(model, 0, 1, seed=0),
        source=RunSources(chat=True),
        stop_ids=saved_stop_ids(folder),
        device=device,
    )
