"""Plans the answers to held-out prompts, and checks `--metric` before payment. `train.evaluation.metrics` uses it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.compute.device import is_cpu
from sentinel_market.train.config.graders import parse_grader
from sentinel_market.train.config.options import Options, given_or
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.data.prepare import Sample
from sentinel_market.train.evaluation.generation import choose_precision, plan_generation
from sentinel_market.train.models.architecture import max_seq_len
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_gigabytes

SAMPLES_SHOWN: Final = 3
"""How many prompts are shown with their answers before and after training."""
_METRIC_EXAMPLES: Final = 200
_MAX_TEXT_TOKENS: Final = 64
"""A plain text has no end that a sample should reach."""
_MAX_WEIGHTS_ON_CPU: Final = 10**9
"""With a larger model, even a few answers keep the user waiting for many minutes."""


def is_slow_to_generate(model: ModelSection, options: Options) -> bool:
    """Return whether a large model would answer on a CPU."""
    return is_cpu(options.local_device) and model.num_layers * model.layer_weights > _MAX_WEIGHTS_ON_CPU


def measured_samples(model: ModelSection, samples: Sequence[Sample], options: Options) -> list[Sample]:
    """Return the held-out examples on which the metrics are measured."""
    usable = [sample for sample in samples if sample.has_prompt and len(sample.prompt_tokens) < max_seq_len(model)]
    return usable[: given_or(options.metric_examples, _METRIC_EXAMPLES)]


def shown_samples(model: ModelSection, samples: Sequence[Sample], options: Options, count: int) -> list[Sample]:
    """Return up to `count` held-out examples to answer without a metric, and none if that would take long."""
    usable = [sample for sample in samples if len(sample.prompt_tokens) < max_seq_len(model)]
    if not usable or is_slow_to_generate(model, options):
        return []
    return [usable[index] for index in choose_varied([sample.answer for sample in usable], count)]


def choose_varied(references: Sequence[str], count: int) -> list[int]:
    """Return the indices of `count` reference answers. An answer is repeated only if there are too few others."""
    first = {reference: index for index, reference in reversed(list(enumerate(references)))}
    return sorted(range(len(references)), key=lambda index: first[references[index]] != index)[:count]


def max_answer_tokens(spec: JobSpec, samples: Sequence[Sample], options: Options) -> int:
    """Return the limit on an answer. An untrained model does not stop, so the default follows from the references."""
    if spec.training.sampling is not None:
        return spec.training.sampling.max_tokens
    longest = max(sample.num_answer_tokens for sample in samples)
    default = longest + longest // 2 + 8 if any(sample.has_prompt for sample in samples) else _MAX_TEXT_TOKENS
    return options.max_tokens or default


def require_answer_memory(spec: JobSpec, samples: Sequence[Sample], options: Options) -> int:
    """Return the bytes that answering these samples takes on the device. Raises the errors of `plan_generation`."""
    if not samples:
        return 0
    device, lengths = options.local_device, [len(sample.prompt_tokens) for sample in samples]
    max_tokens, precision = max_answer_tokens(spec, samples, options), choose_precision(spec, device)
    return plan_generation(spec.model, lengths, max_tokens, device=device, precision=precision).device_bytes


def check_metrics(model: ModelSection, samples: Sequence[Sample], options: Options, *, local: bool) -> list[str]:
    """Return the warnings about the metrics. Raises ConfigError if one of them cannot be measured."""
    if not options.metrics:
        return []
    measured = measured_samples(model, samples, options)
    if not measured:
        raise ConfigError(
            f"--metric {options.metrics[0]} needs held-out prompts with answers, and the data has none; pass them "
            "with --held-out, or remove --metric"
        )
    warnings = []
    for grader in map(parse_grader, options.metrics):
        unreadable = [sample.answer for sample in measured if grader.check_reference(sample.answer)]
        if not unreadable:
            continue
        example = f"such as {unreadable[0][-60:]!r} ({grader.check_reference(unreadable[0])})"
        if len(unreadable) == len(measured):
            raise ConfigError(
                f"the metric '{grader}' cannot parse any reference answer, {example}; mark the answer with start= "
                "and end=, or choose another metric"
            )
        warnings.append(f"The metric '{grader}' skips {len(unreadable)} reference answers it cannot read, {example}.")
    if model.files and not local:
        size = format_gigabytes(sum(file.size for file in model.files))
        warnings.append(f"Metrics are computed on this machine, which has to download the base model ({size}).")
    if is_slow_to_generate(model, options):
        warnings.append("On a CPU the metrics of this model can take hours; use --device cuda or --metric-examples.")
    return warnings
