"""Writes the summary of a plan. It is a plain string, so it reads the same in a terminal, a notebook and a log."""

import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.models.architecture import get_meta_model
from sentinel_market.engine.models.layout import has_frozen_embedding
from sentinel_market.estimates.memory import MemoryPlan
from sentinel_market.train.output.record import RECORD_FILE, describe_coverage
from sentinel_market.train.planning.plan import TrainPlan
from sentinel_market.utils.files import is_file
from sentinel_market.utils.text import escape_controls, format_count, format_gigabytes

LABEL_COLUMNS: Final = 10
_TEXT_COLUMNS: Final = 70


def summarize(plan: TrainPlan, additions: Mapping[str, Sequence[str]]) -> str:
    """Return labelled paragraphs within 80 columns: the model, the data, the training, and last the warnings.

    Args:
        additions: More sentences by label. A new label adds a paragraph.
    """
    report = plan.report
    sections = {
        "Model": _wrap(_describe_model(plan)),
        "Data": _wrap(report.sentences() if report else ["The same data as in the earlier run."]),
        "Example": report.example_lines(_TEXT_COLUMNS) if report else [],
        "Training": _wrap(_describe_training(plan)),
    }
    for label, sentences in {**additions, "Warning": plan.warnings}.items():
        sections[label] = [*sections.get(label, ()), *_wrap(sentences)]
    rows = []
    for label, lines in sections.items():
        rows += [label.ljust(LABEL_COLUMNS) + line for line in lines[:1]]
        rows += [" " * LABEL_COLUMNS + line for line in lines[1:]]
    return "\n".join(rows)


def format_memory(memory: MemoryPlan) -> str:
    """Return a phrase such as "9.1 GB on its GPU and 2.0 GB of main memory"."""
    on_gpu = f"{format_gigabytes(memory.device_bytes)} on its GPU and " if memory.device_bytes else ""
    return f"{on_gpu}{format_gigabytes(memory.host_bytes)} of main memory"


def _describe_model(plan: TrainPlan) -> list[str]:
    spec = plan.spec
    model = spec.model
    parameters = get_meta_model(model).named_parameters()
    num_parameters = sum(weight.numel() for key, weight in parameters if ".lora_" not in key)
    trained = f"LoRA adapters of rank {model.lora_rank}" if model.is_lora else "all weights"
    if not model.is_pretrained and not spec.start.steps:
        trained += ", from a random initialization"
    sentences = [
        f"{plan.source.model or model.name}, {num_parameters / 1e6:,.1f} million parameters",
        f"Trains {trained}.",
    ]
    if model.target_modules:
        sentences.append(f"Target modules: {', '.join(model.target_modules)}.")
    if model.quantization != "none":
        sentences.append(f"The frozen base model is quantized to 4 bits ({model.quantization}).")
    if model.trainable_tokens:
        ids = ", ".join(map(str, model.trainable_tokens))
        sentences.append(f"Also trains the embeddings of the tokens {ids}; see --trainable-tokens.")
    if has_frozen_embedding(spec):
        sentences.append("The embedding stays frozen: it is tied to the output, which is in another stage.")
    if plan.adapter is not None:
        sentences.append(f"It starts from the adapter of {plan.adapter.name}.")
    if not spec.start.steps and is_file(Path(plan.source.model, RECORD_FILE)):
        sentences.append("To keep this result's optimizer state and method, use `sentinel job continue` with --data.")
    return sentences


def _describe_training(plan: TrainPlan) -> list[str]:
    spec = plan.spec
    shape = plan.request.shape
    training = spec.training
    size = spec.step_size
    examples = format_count(shape.examples_in(size), "example" if spec.model.is_pretrained else "sequence")
    if shape.examples_in(size) > size:
        examples = f"about {examples}, packed into {format_count(size, 'sequence')}"
    epochs = training.steps * size / shape.sequences
    coverage = f"{epochs:.1f} epochs" if epochs >= 0.995 else f"{100 * epochs:.2g} % of an epoch"
    # Data that was cut at the token budget always makes one epoch, which says nothing about the whole dataset.
    coverage = "" if plan.report and plan.report.fills_budget else f" ({coverage})"
    sentences = [f"{format_count(training.steps, 'step')} of {examples}{coverage}."]
    sentences.append(_describe_tokens(spec))
    sentences.append(_describe_schedule(spec))
    if training.local_steps > 1:
        sentences.append(_describe_ramp(spec))
    if spec.parallelism.devices > 1:
        merges = f"every {training.local_steps:,} steps" if training.has_local_steps else "after each step"
        sentences.append(f"{spec.parallelism.devices} devices share each step, and merge their updates {merges}.")
    elif spec.num_merges:
        sentences.append(_describe_merges(spec))
    if training.optimizer == "muon":
        sentences.append("Muon trains the hidden matrices, and AdamW the rest.")
    if 0 < training.eval_sequences < shape.validation_sequences:
        coverage = describe_coverage(spec, plan.source)
        sentences.append(f"The validation loss is measured on {coverage}; see --eval-sequences.")
    if spec.start.steps:
        sentences.append(f"It resumes from the checkpoint after step {spec.start.steps:,}.")
    if spec.start.sequences:
        earlier_epochs = epochs * spec.start.sequences / (training.steps * size)
        sentences.append(f"Earlier runs have trained on this data for {earlier_epochs:.2f} epochs.")
    return sentences


def _describe_tokens(spec: TrainSpec) -> str:
    earlier = ", with those of the earlier runs" if spec.start.tokens else ""
    return (
        f"About {spec.step_tokens:,} tokens in a step, and {spec.tokens_after(spec.training.steps):,} in all{earlier}."
    )


def _describe_schedule(spec: TrainSpec) -> str:
    config = training_config(spec)
    warmup = "no warm-up"
    if config.warmup_steps > config.steps_before:
        warmup = f"a warm-up until step {config.warmup_steps:,}"
    peak = f"The peak learning rate is {config.learning_rate:g}, with {warmup}"
    if config.schedule == "constant" or config.min_learning_rate == config.learning_rate:
        return f"{peak} and no decay."
    start = max(config.warmup_steps, config.decay_start)
    return f"{peak} and a {config.schedule} decay to {config.min_learning_rate:g} that begins after step {start:,}."


def _describe_ramp(spec: TrainSpec) -> str:
    config = training_config(spec.as_replicas())
    rounds = "each round" if config.ramp_steps(0) > 1 else "each round after the first"
    return f"In {rounds}, the rate ramps up over {config.ramp_steps(config.local_steps)} steps."


def _describe_merges(spec: TrainSpec) -> str:
    training = spec.training
    if spec.parallelism.replicas == 1:
        steps = format_count(training.local_steps, "step")
        return f"It trains in rounds of up to {steps}, and evaluates and saves between them."
    num_replicas = min(spec.parallelism.replicas, training.steps)  # A short job may not use all replicas.
    share = f"{num_replicas} replicas share them" if num_replicas > 1 else "One replica computes them"
    rounds = format_count(spec.num_merges, "round")
    steps = f"up to {format_count(training.update_steps, 'local step')}"
    global_batch = num_replicas * training.batch_size
    return f"{share} in at least {rounds} of {steps}. The global batch is {global_batch:,} sequences."


def _wrap(sentences: Sequence[str]) -> list[str]:
    lines = []
    for sentence in sentences:
        lines += textwrap.wrap(escape_controls(sentence), _TEXT_COLUMNS, break_on_hyphens=False)
    return lines
