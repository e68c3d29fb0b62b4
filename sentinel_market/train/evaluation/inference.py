"""Uses a model without training it: `generate_text` answers a prompt, and `evaluate_model` measures it on a dataset."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, suppress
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
from sentinel_market.train.data.tokenization.documents import Document
from sentinel_market.train.data.tokenization.rows import EncodedRow, encode_files
from sentinel_market.train.data.tokenization.template_option import read_template_option
from sentinel_market.train.data.tokenizer import count_token_bytes, load_tokenizer, saved_stop_ids
from sentinel_market.train.data.truncation import cut_texts, truncate_examples
from sentinel_market.train.evaluation.generation import Answers, TextGenerator
from sentinel_market.train.evaluation.samples import answer_device, check_metrics, max_answer_tokens, measured_samples
from sentinel_market.train.evaluation.task_metrics import name_graders, score_answers
from sentinel_market.train.keywords import require_model_name
from sentinel_market.train.options import (
    DEFAULT_EPISODE_TOKENS,
    DEFAULT_MAX_TOKENS,
    EVALUATE_OPTIONS,
    ONLY_FOR_GRPO,
    TrainOptions,
)
from sentinel_market.train.output.record import RECORD_FILE, RunSources
from sentinel_market.train.rewards.environments import LoadedEnvironment, load_environment
from sentinel_market.train.rewards.grading import Grader, load_graders
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path
from sentinel_market.utils.text import format_count, shorten


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """A model's measurements on a dataset.

    Attributes:
        loss: The mean cross-entropy of a target token, in nats. It is None if rewards were measured instead.
        perplexity: The exponential of the loss.
        bits_per_byte: The cross-entropy in bits for each UTF-8 byte of the targets, without special tokens. Unlike the
            loss, it compares models with different tokenizers.
        tokens: The number of target tokens. In a chat, only the answers count.
        seq_len: The length at which texts were split and examples truncated.
        metrics: The mean score of each metric that has scored an answer, by name. With rewards, also
            `reward`, `reward/best_of_N` for N samples of each row, and the metrics of episodes.
        notes: Sentences on the rows that were truncated or left out.
    """

    loss: float | None = None
    perplexity: float | None = None
    bits_per_byte: float | None = None
    tokens: int = 0
    seq_len: int = 0
    metrics: dict[str, float]
    notes: list[str]


def generate_text(
    folder: str | Path,
    prompt: str,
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
    if not isinstance(prompt, str):
        raise ConfigError(f"the prompt is {prompt!r:.80}; pass one string")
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
    return replace(completion, answer=completion.text, reasoning="", transcript=prompt + completion.text)


def evaluate_model(model: str | Path, data: Data, values: Mapping[str, Any]) -> Evaluation:
    """Measure a model on a stream of rows. See `sentinel_market.evaluate`."""
    require_names(values, EVALUATE_OPTIONS)
    grpo = validate_values(TrainOptions, {name: values[name] for name in values.keys() & ONLY_FOR_GRPO})
    options = TrainOptions(**{name: values[name] for name in values.keys() - grpo})
    if grpo and options.tokens:
        raise ConfigError("--tokens limits the loss, and no reward; use --metric-examples")
    source = open_source(data)
    generator = _load_generator(require_model_name(model), answer_device(options))
    if options.chat_template:
        generator.tokenizer.chat_template = read_template_option(options.chat_template, generator.tokenizer)
        generator = replace(generator)  # The encoder and the stop tokens follow the template.
    if grpo or (generator.sampling and not options.tokens):
        return _evaluate_rewards(generator, source, options, grpo)
    column_map = ColumnMap.parse(options.map, prompt=options.prompt, completion=options.completion)
    seq_len = min(options.seq_len or generator.model.seq_len or 2048, generator.max_length)

    report = DataReport(left_out=source.left_out)
    rows = encode_files(
        source.name, source.evaluation_files, column_map=column_map, encoder=generator.encoder, report=report
    )
    first_rows: list[EncodedRow] = []
    notes: list[str] = []
    metrics: dict[str, float] = {}
    if options.metrics:
        first_rows = list(islice(rows, options.metric_examples))
        samples = make_samples([row.group for row in first_rows], generator.encoder, pairs=False)
        notes = check_metrics(generator.model, samples, options, may_call=True)
        metrics = _measure_metrics(generator, measured_samples(generator.model, samples, options), options)

    documents = _truncate_rows(chain(first_rows, rows), seq_len, report)
    token_bytes = count_token_bytes(generator.tokenizer)
    total = text_total = 0.0
    tokens = text_bytes = 0
    for token, token_loss in islice(generator.compute_losses(documents), options.tokens):
        total += token_loss
        tokens += 1
        if token_bytes.get(token):
            text_total += token_loss
            text_bytes += token_bytes[token]
    rows.close()  # This completes the report.
    if not tokens:
        raise ConfigError(f"every prompt is longer than {seq_len} tokens; raise --seq-len")
    loss = total / tokens
    perplexity = math.exp(min(loss, 700))  # The loss of a diverged model would overflow.
    return Evaluation(
        loss=loss,
        perplexity=perplexity,
        bits_per_byte=text_total / math.log(2) / text_bytes if text_bytes else None,
        tokens=tokens,
        seq_len=seq_len,
        metrics=metrics,
        notes=notes + report.remarks(),
    )


def _evaluate_rewards(
    generator: TextGenerator, source: DataSource, options: TrainOptions, grpo: Mapping[str, Any]
) -> Evaluation:
    """Score a model's answers or episodes as GRPO would. `grpo` has the options of GRPO that the user has given."""
    environment = load_environment(grpo.get("environment_factory"), grpo.get("tools", ()))
    _require_environment(generator, environment)
    rewards = load_graders(grpo.get("rewards", ()))
    if generator.sampling and all(grader.reward.is_python for grader in rewards):
        trained = generator.sampling.rewards
        functions = ", ".join(str(reward) for reward in trained if reward.is_python and not reward.is_get_reward)
        if functions and not (rewards or options.metrics):
            raise ConfigError(f"a result holds no code; name {shorten(functions)} with --reward")
        rewards += tuple(Grader(reward) for reward in trained if not reward.is_python)
    rewards += environment.graders if environment else ()
    graders = name_graders(rewards + load_graders(options.metrics))
    if not graders:
        raise ConfigError("nothing scores the answers; add --reward FILE.py:FUNCTION, or e.g. --reward number")

    samples, notes = _read_prompts(generator, source, options, environment)
    notes += check_metrics(
        generator.model,
        samples,
        replace(options, metrics=[grader.reward for grader in graders.values()]),
        may_call=False,
    )
    if "max_tool_calling_iterations" in grpo:
        generator.max_tool_calling_iterations = grpo["max_tool_calling_iterations"]
    max_tokens = options.max_tokens or _default_max_tokens(generator, environment)
    group_size = grpo.get("group_size", 1)
    temperature = grpo.get("temperature", 1 if group_size > 1 else 0)
    scores: list[dict[str, float]] = []
    for _ in range(group_size):
        with generator.answer(samples, environment, max_tokens, temperature=temperature) as answers:
            scores += _score_rows(graders, rewards, samples, answers)

    metrics = dict(average_metrics(scores))
    if group_size > 1 and "reward" in metrics:
        groups = [
            [row["reward"] for row in scores[start :: len(samples)] if "reward" in row] for start in range(len(samples))
        ]
        metrics[f"reward/best_of_{group_size}"] = fmean(max(group) for group in groups if group)
    notes.append(f"Scored {format_count(len(scores), 'answer')} to {format_count(len(samples), 'row')}.")
    return Evaluation(metrics=metrics, notes=notes)


def _read_prompts(
    generator: TextGenerator, source: DataSource, options: TrainOptions, environment: LoadedEnvironment | None
) -> tuple[list[Sample], list[str]]:
    """Return the first rows as GRPO reads them, with notes. The generator adopts the format of their tools."""
    column_map = ColumnMap.parse(options.map, prompt=options.prompt, completion=options.completion, prompts=True)
    column_map = replace(column_map, has_code=True, environment=environment.spec if environment else None)
    report = DataReport(left_out=source.left_out)
    encoder = generator.encoder
    rows = encode_files(source.name, source.evaluation_files, column_map=column_map, encoder=encoder, report=report)
    with closing(rows):
        groups = [row.group for row in islice(rows, options.metric_examples)]
    generator.tool_format = find_tool_format(groups, encoder, column_map)
    return make_samples(groups, encoder, pairs=False), report.remarks()


def _score_rows(
    graders: Mapping[str, Grader], rewards: Collection[Grader], samples: list[Sample], answers: Answers
) -> list[dict[str, float]]:
    """Return each answer's scores by name, the weighted sum of its `rewards`, and the batch's metrics."""
    rows: list[dict[str, float]] = [{} for _ in samples]
    for name, grader in graders.items():
        for index, score in score_answers(grader, samples, answers).items():
            if grader in rewards:
                rows[index]["reward"] = rows[index].get("reward", 0) + grader.reward.weight * score
            rows[index][f"rewards/{name}" if rewards and name == "reward" else name] = score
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
    if (folder / RECORD_FILE).exists():
        return TextGenerator.from_result(folder, device=device)
    # A new adapter changes no output. With it the weights are frozen, so they stay memory-mapped and quantized.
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


def _truncate_rows(rows: Iterable[EncodedRow], seq_len: int, report: DataReport) -> Iterator[Document]:
    for row in rows:
        with suppress(ConfigError):  # The row is dropped, which the report shows.
            groups = truncate_examples("", [row], seq_len, max_seq_len=seq_len, report=report)
            for group in cut_texts(groups, seq_len):
                yield from group.documents


def _measure_metrics(generator: TextGenerator, samples: list[Sample], options: TrainOptions) -> dict[str, float]:
    max_tokens = max_answer_tokens(generator.sampling, samples, options)
    with generator.answer(samples, None, max_tokens) as answers:
        return dict(average_metrics(_score_rows(name_graders(load_graders(options.metrics)), (), samples, answers)))
