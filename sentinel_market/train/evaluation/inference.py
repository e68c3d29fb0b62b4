"""Uses a model without training it: `generate_text` answers a prompt, and `evaluate_model` measures it on a dataset."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from statistics import fmean
from typing import Any

from sentinel_market.train.config.fields import require_names
from sentinel_market.train.config.keywords import require_model_name
from sentinel_market.train.config.options import EVALUATE_OPTIONS, TrainOptions
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.data.loading.sources import Data, open_source
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.prepare import Sample, make_samples
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.tokenization.documents import Document
from sentinel_market.train.data.tokenization.rows import EncodedRow, encode_files
from sentinel_market.train.data.tokenizer import load_tokenizer, saved_stop_ids
from sentinel_market.train.data.truncation import cut_texts, truncate_examples
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.evaluation.samples import answer_device, check_metrics, max_answer_tokens, measured_samples
from sentinel_market.train.evaluation.task_metrics import name_graders, score_answers
from sentinel_market.train.models.base_model import identify_weights, require_base_model, resolve_model
from sentinel_market.train.models.initialization import make_initial_weights
from sentinel_market.train.output.record import RECORD_FILE, RunSources
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.grading import load_graders
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path


@dataclass(frozen=True)
class Evaluation:
    """A model's measurements on a dataset.

    Attributes:
        loss: The mean cross-entropy of a target token, in nats.
        perplexity: The exponential of the loss.
        tokens: The number of target tokens. In a chat, only the answers count.
        seq_len: The length at which texts were split and examples truncated.
        metrics: The mean score of each metric that has scored an answer, by name.
        notes: Sentences on the rows that were truncated or left out.
    """

    loss: float
    perplexity: float
    tokens: int
    seq_len: int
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
    trained = generator.sampling
    if trained and trained.environment:
        max_tokens = max_tokens or trained.max_tokens
    max_tokens = max_tokens or 200
    if environment:
        sample = generator.open_prompt(prompt, row or {}, environment)
        (completion,), _ = generator.play([sample], environment, max_tokens, temperature=temperature)
        return completion
    (completion,) = generator.generate([generator.prompt(prompt)], max_tokens, temperature)
    if generator.source.chat:
        return completion
    return replace(completion, answer=completion.text, reasoning="", transcript=prompt + completion.text)


def evaluate_model(model: str | Path, data: Data, values: Mapping[str, Any]) -> Evaluation:
    """Measure a model on a stream of rows. See `sentinel_market.evaluate`."""
    require_names(values, EVALUATE_OPTIONS)
    options = TrainOptions(**values)
    column_map = ColumnMap.parse(options.map, prompt=options.prompt, completion=options.completion)
    source = open_source(data)
    generator = _load_generator(require_model_name(model), answer_device(options))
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
    total = 0.0
    tokens = 0
    for token_loss in islice(generator.compute_losses(documents), options.tokens):
        total += token_loss
        tokens += 1
    rows.close()  # This completes the report.
    if not tokens:
        raise ConfigError(f"every prompt is longer than {seq_len} tokens; raise --seq-len")
    loss = total / tokens
    perplexity = math.exp(min(loss, 700))  # The loss of a diverged model would overflow.
    return Evaluation(loss, perplexity, tokens, seq_len=seq_len, metrics=metrics, notes=notes + report.remarks())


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
    answers = generator.generate([sample.prompt_tokens for sample in samples], max_tokens)
    metrics = {}
    for name, grader in name_graders(load_graders(options.metrics)).items():
        scores = score_answers(grader, samples, answers)
        if scores:
            metrics[name] = fmean(scores.values())
    return metrics
