"""Measure a device before it works for money: would its steps pass their audits, and how fast are they?

`sentinel doctor` calls `check_device`. In an audit, a verifier computes a worker's step again, and refuses it if the
results differ too much. Here the CPU of this machine plays the verifier.
"""

from __future__ import annotations

import gc
import importlib.metadata
import platform
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from sentinel_market.config.device import is_cpu
from sentinel_market.config.job import ModelSection, Precision
from sentinel_market.models.architecture import lora_config, max_seq_len
from sentinel_market.models.base_model import has_weights, resolve_model, store_weights
from sentinel_market.models.device import require_device
from sentinel_market.result.generation import load_tokenizer
from sentinel_market.training.batches import Batch, Microbatch
from sentinel_market.training.checkpoint import Checkpoint
from sentinel_market.training.config import TrainingConfig
from sentinel_market.training.model import StageModel
from sentinel_market.training.optimizer import AdamWConfig
from sentinel_market.training.precision import DTYPES, autocast
from sentinel_market.training.step import train_step
from sentinel_market.training.tensors import NonFiniteError
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.audit import AuditOutcome, audit_claim
from sentinel_market.verification.claims import StepClaim

# Rounding depends on the input, so the audited steps read real sentences. There is one step for each text,
# so the second step runs with adapters that have been trained.
_TEXTS: Final = (
    "The ferry leaves the harbour at seven, unless the wind is too strong, and it reaches the island before noon.",
    "To add two fractions, give them the same denominator first. So one half and one third make five sixths.",
)
# These are the microbatches of a timed step, and the tokens of each. A CPU takes seconds for a few tokens in 16 bits.
_TIMED_STEP_ON_GPU: Final = (16, 1024)
_TIMED_STEP_ON_CPU: Final = (1, 16)
_PACKAGES: Final = ("sentinel-market", "torch", "transformers", "peft")


@dataclass(frozen=True, kw_only=True)
class PrecisionCheck:
    """How a device computes in one precision.

    Attributes:
        passed: Whether a verifier would accept all steps that were tried.
        audit: A phrase that compares the worst error with its limit, or says why the steps could not be computed.
        tokens_per_second: The speed of a worker's step, with the optimizer. It is None if that could not run.
        peft_tokens_per_second: The same for a plain loop of `peft` and `torch.optim.AdamW`.
    """

    precision: Precision
    passed: bool
    audit: str
    tokens_per_second: float | None = None
    peft_tokens_per_second: float | None = None

    def describe_speed(self) -> str:
        """Return both speeds in a few words."""
        if self.tokens_per_second is None:
            return "not measured"
        if self.peft_tokens_per_second is None:
            return f"{self.tokens_per_second:,.0f} tokens/s; plain peft is out of memory"
        share = self.tokens_per_second / self.peft_tokens_per_second
        return f"{self.tokens_per_second:,.0f} tokens/s, {share:.2f} of plain peft"


def check_device(device: str, model_name: str) -> Iterator[PrecisionCheck]:
    """Train adapters of a model on the device in each precision, and audit the steps on the CPU.

    Raises:
        UserError: The device or the model cannot be used.
    """
    require_device(device)
    section, folder = resolve_model(ModelSection(name=model_name))
    if not has_weights(section):
        raise ConfigError(f"{model_name} has no weights; name a trained model with --model")
    tokenizer = load_tokenizer(folder)
    num_microbatches, length = _TIMED_STEP_ON_CPU if is_cpu(device) else _TIMED_STEP_ON_GPU
    section = store_weights(replace(section, seq_len=min(max_seq_len(section), _TIMED_STEP_ON_GPU[1])))
    texts = [tokenizer.encode(text) for text in _TEXTS]
    texts[-1] *= max(1, length // len(texts[-1]))  # Attention rounds more on a long sequence.
    audited = [_make_batch(torch.tensor([tokens[: section.seq_len]])) for tokens in texts]
    timed = _make_batch(torch.randint(section.vocab_size, (num_microbatches, min(length, section.seq_len))))
    optimizer = AdamWConfig(learning_rate=1e-4, min_learning_rate=1e-4, warmup_steps=0, total_steps=len(_TEXTS))
    reference_model = StageModel(section)

    for precision in DTYPES:
        gc.collect()  # A model has reference cycles, and the next one needs its place on the GPU.
        config = TrainingConfig(optimizer=optimizer, batch_size=num_microbatches, precision=precision)
        try:
            result = _check_precision(reference_model, device, config, audited=audited, timed=timed)
        except (NonFiniteError, RuntimeError) as error:  # torch raises the latter for a lack of memory or of a type.
            yield PrecisionCheck(precision=precision, passed=False, audit=str(error).splitlines()[0][:200])
            continue
        gc.collect()
        yield replace(result, peft_tokens_per_second=_time_peft(folder, section, timed, device=device, config=config))


def describe_setup(device: str) -> dict[str, str]:
    """Return the facts that a bug report about a device needs. They name no person and no path."""
    facts = {"system": platform.platform(), "python": platform.python_version()}
    facts |= {package: importlib.metadata.version(package) for package in _PACKAGES}
    if torch.device(device).type != "cuda":
        return facts | {"device": f"{device}, CPU with {torch.backends.cpu.get_cpu_capability()}"}
    gpu = torch.cuda.get_device_properties(device)
    description = f"{gpu.name}, {gpu.total_memory / 2**30:.1f} GiB, compute capability {gpu.major}.{gpu.minor}"
    return facts | {"device": description, "cuda": str(torch.version.cuda)}


def _make_batch(rows: torch.Tensor) -> Batch:
    """Turn token ids of shape [n, T] into n microbatches for next-token prediction."""
    microbatches = tuple(Microbatch(row[None, :-1], row[None, 1:]) for row in rows)
    return Batch(microbatches, rows[:, 1:].numel())


def _check_precision(
    reference_model: StageModel, device: str, config: TrainingConfig, *, audited: list[Batch], timed: Batch
) -> PrecisionCheck:
    """Train one step on each batch of `audited`, and audit it with `reference_model`. Then time a step on `timed`."""
    model = StageModel(reference_model.section, device=device, only_precision=config.precision)
    state = Checkpoint.initial(model, config.seed)
    results = []
    for position, batch in enumerate(audited):
        next_state, update = train_step(model, state, batch, config=config, position=position)
        results.append(audit_claim(reference_model, StepClaim(state.weights, batch, update), config))
        state = next_state
    worst = max(results, key=lambda result: (result.outcome is not AuditOutcome.ACCEPTED, result.error_ratio))
    return PrecisionCheck(
        precision=config.precision,
        passed=worst.outcome is AuditOutcome.ACCEPTED,
        audit=worst.reason,
        tokens_per_second=_time_step(partial(train_step, model, state, timed, config=config, position=0), timed),
    )


def _time_peft(
    folder: Path, section: ModelSection, batch: Batch, *, device: str, config: TrainingConfig
) -> float | None:
    """Return the tokens per second of a plain `peft` training step, or None if the device runs out of memory."""
    from peft import get_peft_model
    from transformers import AutoModelForCausalLM

    def step(model: Any, optimizer: torch.optim.Optimizer) -> float:
        optimizer.zero_grad()
        for microbatch in batch.microbatches:
            tokens = microbatch.tokens.to(device)
            with autocast(tokens.device, config.precision):
                loss = model(tokens, labels=tokens, use_cache=False).loss
            loss.backward()
        optimizer.step()
        return float(loss.detach())  # This waits for the device.

    try:
        base = AutoModelForCausalLM.from_pretrained(folder, dtype=DTYPES[config.precision], trust_remote_code=False)
        model = get_peft_model(base, lora_config(section)).to(device)
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return _time_step(partial(step, model, torch.optim.AdamW(trained, lr=0.0)), batch)
    except torch.OutOfMemoryError:
        return None


def _time_step(step: Callable[[], object], batch: Batch) -> float | None:
    """Return the tokens per second of a step, or None if memory runs out. The first run only loads the kernels."""
    try:
        step()
        start = time.perf_counter()
        step()
    except torch.OutOfMemoryError:
        return None
    return batch.num_targets / (time.perf_counter() - start)
