"""Chooses the validation prompts that are answered after a run, and checks `--metric` before it starts."""

from collections.abc import Sequence
from typing import Final

from sentinel_market.engine.compute.device import is_cpu, list_devices
from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.models.architecture import max_seq_len
from sentinel_market.train.data.prepare import TEXT_PROMPT_LEN, Sample
from sentinel_market.train.evaluation.generation import choose_precision, plan_generation
from sentinel_market.train.metrics import Metric, parse_metric
from sentinel_market.train.options import TrainOptions
from sentinel_market.utils.errors import ConfigError

SAMPLES_SHOWN: Final = 3
"""How many prompts are shown with their answers before and after training."""
_MAX_TEXT_TOKENS: Final = 64
"""The length of a sample of plain text, which has no natural end."""
_MAX_WEIGHTS_ON_CPU: Final = 10**9
"""The largest model that generates sample answers on a CPU. A larger model would take many minutes."""


def answer_device(options: TrainOptions) -> str:
    """Return the device that answers prompts, which is the first of several. Raises ConfigError."""
    return list_devices(options.device)[0]


def is_slow_to_generate(model: ModelSection, options: TrainOptions) -> bool:
    """Return whether a large model would answer on a CPU."""
    return is_cpu(answer_device(options)) and model.num_layers * model.layer_weights > _MAX_WEIGHTS_ON_CPU


def measured_samples(model: ModelSection, samples: Sequence[Sample], options: TrainOptions) -> list[Sample]:
    """Return the validation examples on which the metrics are measured. They come in a seeded random order."""
    usable = [sample for sample in samples if sample.has_prompt and len(sample.prompt_tokens) < max_seq_len(model)]
    return usable[: options.metric_examples]


def choose_answered(model: ModelSection, samples: Sequence[Sample], options: TrainOptions) -> list[Sample]:
    """Return the examples to answer. Without metrics, return a few to show, or none if generation would be slow."""
    if options.metrics:
        return measured_samples(model, samples, options)
    usable = [sample for sample in samples if len(sample.prompt_tokens) < max_seq_len(model)]
    if not usable or is_slow_to_generate(model, options):
        return []
    # The last chunk of a text can be as short as one token, so short texts come last.
    usable.sort(key=lambda sample: not sample.has_prompt and len(sample.prompt_tokens) < TEXT_PROMPT_LEN)
    references = [sample.answer for sample in usable]
    return [usable[index] for index in choose_varied(references, SAMPLES_SHOWN)]


def choose_varied(references: Sequence[str], count: int) -> list[int]:
    """Return the indices of `count` reference answers. An answer is repeated only if there are too few others."""
    seen = set()
    firsts = []
    repeats = []
    for index, reference in enumerate(references):
        if reference in seen:
            repeats.append(index)
        else:
            firsts.append(index)
        seen.add(reference)
    return (firsts + repeats)[:count]


def max_answer_tokens(samples: Sequence[Sample], options: TrainOptions) -> int:
    """Return the limit on an answer. An untrained model does not stop, so the default follows from the references."""
    if options.max_tokens:
        return options.max_tokens
    if not any(sample.has_prompt for sample in samples):
        return _MAX_TEXT_TOKENS
    longest = max(sample.num_answer_tokens for sample in samples)
    return longest + longest // 2 + 8


def require_answer_memory(spec: TrainSpec, samples: Sequence[Sample], options: TrainOptions) -> int:
    """Return the bytes that answering these samples takes on the device. Raises the errors of `plan_generation`."""
    if not samples:
        return 0
    device = answer_device(options)
    lengths = [len(sample.prompt_tokens) for sample in samples]
    max_tokens = max_answer_tokens(samples, options)
    precision = choose_precision(spec, device)
    return plan_generation(spec.model, lengths, max_tokens, device=device, precision=precision).device_bytes


def list_metrics(options: TrainOptions) -> list[Metric]:
    """Return the metrics of `--metric`, each once."""
    return list(dict.fromkeys(map(parse_metric, options.metrics)))


def check_metrics(model: ModelSection, samples: Sequence[Sample], options: TrainOptions) -> list[str]:
    """Return the warnings about the metrics. Raises ConfigError if one of them cannot be measured."""
    metrics = list_metrics(options)
    if not metrics:
        return []
    measured = measured_samples(model, samples, options)
    if not measured:
        raise ConfigError(
            f"--metric {metrics[0]} needs validation prompts with answers, and the data has none; pass them "
            "(in training with --validation), or remove --metric"
        )
    warnings = []
    for metric in metrics:
        unreadable = [sample.answer for sample in measured if metric.check_reference(sample.answer)]
        if not unreadable:
            continue
        example = f"such as {unreadable[0][-60:]!r} ({metric.check_reference(unreadable[0])})"
        if len(unreadable) == len(measured):
            raise ConfigError(
                f"the metric '{metric}' cannot parse any reference answer, {example}; mark the answer with start= "
                "and end=, or choose another metric"
            )
        warnings.append(f"The metric '{metric}' skips {len(unreadable)} reference answers it cannot read, {example}.")
    if is_slow_to_generate(model, options):
        warnings.append("On a CPU the metrics of this model can take hours; use --device cuda or --metric-examples.")
    return warnings
