"""Generates text with a base model or a trained result."""

from __future__ import annotations

import gc
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import torch

from sentinel_market.train.compute.device import find_backend, free_device_memory, is_cpu, require_device
from sentinel_market.train.config.spec import ModelSection, Precision, TrainSpec
from sentinel_market.train.data.tokenization.encoder import Encoder, prompt_tokens
from sentinel_market.train.data.tokenizer import generation_config, load_tokenizer, saved_stop_ids
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.precision import autocast
from sentinel_market.train.estimates import memory
from sentinel_market.train.models.architecture import max_seq_len
from sentinel_market.train.models.base_model import require_base_model
from sentinel_market.train.output.record import RunSources, read_record
from sentinel_market.train.output.weights import ADAPTER_FILE, FULL_MODEL_FILES, flatten_tensors, read_tensors
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import ConfigError, InsufficientMemoryError
from sentinel_market.utils.memory import free_memory
from sentinel_market.utils.text import format_gigabytes

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_BATCH_TOKENS: Final = 8192
"""The most tokens in a batch of prompts with their answers. A batch has fewer if memory is short."""
# The longest sequence of a batch is at most this many times as long as the shortest, which limits the padding.
_MAX_LENGTH_RATIO: Final = 1.5


def plan_batches(
    lengths: Sequence[int], max_tokens: int, max_length: int, batch_tokens: int = _BATCH_TOKENS
) -> list[list[int]]:
    """Group the indices of prompts of similar length, because a batch is padded to its longest prompt.

    Near the model's `max_length` each prompt runs alone, because a long prompt would cut short the other answers.
    """
    batches: list[list[int]] = []
    for index in sorted(range(len(lengths)), key=lengths.__getitem__):
        batch = batches[-1] if batches else []
        total = lengths[index] + max_tokens
        fits = total <= max_length and (len(batch) + 1) * total <= batch_tokens
        # A batch holds prompts of similar length. Its first prompt is the shortest.
        if batch and fits and total <= _MAX_LENGTH_RATIO * (lengths[batch[0]] + max_tokens):
            batch.append(index)
        else:
            batches.append([index])
    return batches


def choose_precision(spec: TrainSpec, device: str) -> Precision:
    """Return the precision of generation: bf16 on a GPU that has it, unless the run trained on a GPU in fp32."""
    if is_cpu(device) or not find_backend(device).has_bf16(device):
        return "fp32"
    return spec.training.precision if spec.compute_class.is_gpu else "bf16"


class GenerationPlan(NamedTuple):
    """The indices of the prompts in each batch, and the peak memory of the device in bytes."""

    batches: list[list[int]]
    device_bytes: int


def plan_generation(
    model: ModelSection, lengths: Sequence[int], max_tokens: int, *, device: str, precision: Precision
) -> GenerationPlan:
    """Return the largest batches of prompts of these lengths that fit the memory that is free now.

    Raises:
        ConfigError: The device does not work. The subclass InsufficientMemoryError means that a prompt does not fit.
    """
    require_device(device)
    free_on_gpu = free_device_memory(device)
    # The estimate includes the libraries and the CUDA context, which this process has loaded already.
    available = free_memory() + memory.PROGRAM_BYTES if free_on_gpu is None else free_on_gpu + memory.GPU_RUNTIME_BYTES
    max_length, device_type = max_seq_len(model), torch.device(device).type

    def estimate(batch: Sequence[int]) -> int:
        length = min(max_length, lengths[batch[-1]] + max_tokens)
        return memory.generation_bytes(
            model, rows=len(batch), length=length, precision=precision, device_type=device_type
        )

    for halvings in range(_BATCH_TOKENS.bit_length()):
        batches = plan_batches(lengths, max_tokens, max_length, _BATCH_TOKENS >> halvings)
        needed = max(map(estimate, batches), default=0)
        if needed <= available:
            return GenerationPlan(batches, needed)
    way_out = "use `sentinel model export` and llama.cpp" if is_cpu(device) else "use --device cpu"
    if model.is_lora and model.quantization == "none":
        way_out += ", or train with --quantization nf4"
    raise InsufficientMemoryError(
        f"generating text needs {format_gigabytes(needed)} on {device}, which has {format_gigabytes(available)} free; "
        + way_out
    )


class TextGenerator:
    """A model with its tokenizer. It is loaded like a stage, and takes the device's memory only during `generate`.

    Args:
        weights: All trained parameters as one flat vector, with the whole model as a single pipeline stage.
        source: The run's sources, which tell whether its data were chats.
        stop_ids: More tokens that end an answer, besides the tokenizer's own.
        precision: See `choose_precision`.
    """

    def __init__(
        self,
        model: ModelSection,
        tokenizer: PreTrainedTokenizerBase,
        weights: torch.Tensor,
        *,
        source: RunSources,
        stop_ids: Sequence[int] = (),
        device: str = "cpu",
        precision: Precision = "fp32",
    ) -> None:
        self.tokenizer = tokenizer
        self.source = source
        self._settings = generation_config(tokenizer, stop_ids, chat=source.chat)
        self._encoder = Encoder(tokenizer)
        self._strips_answers = source.chat and not self._encoder.template.is_raw
        self._max_length = max_seq_len(model)
        self._section = model
        self._weights = weights
        self._device = device
        self._precision = precision

    @classmethod
    def from_result(cls, folder: Path, *, device: str = "cpu") -> TextGenerator:
        """Return the model in a result's folder. An adapter's base is downloaded if it is missing. Raises UserError."""
        record = read_record(folder)
        model = record.model
        if record.merged:
            model = replace(model, method="full", quantization="none", target_modules=(), trainable_tokens=())
        precision = choose_precision(record.spec, device)
        plan_generation(model, [1], 1, device=device, precision=precision)  # Fail before a long download.
        if model.is_lora:
            require_base_model(model)
        weights = flatten_tensors(model, read_tensors(folder, ADAPTER_FILE if model.is_lora else FULL_MODEL_FILES))
        stop_ids = saved_stop_ids(folder)
        return cls(
            model,
            load_tokenizer(folder),
            weights,
            source=record.source,
            stop_ids=stop_ids,
            device=device,
            precision=precision,
        )

    @property
    def default_temperature(self) -> float:
        """Chats are decoded greedily. Texts are sampled, because a greedy text soon repeats itself."""
        return 0.0 if self.source.chat else 0.7

    def prompt(self, text: str) -> list[int]:
        """Return the tokens of a prompt, in the format of the training data. Raises ConfigError."""
        return prompt_tokens(self.tokenizer, text, self.source.chat)

    def generate(self, prompts: Sequence[Sequence[int]], max_tokens: int, temperature: float = 0.0) -> list[Completion]:
        """Return one answer for each prompt of token ids. At temperature 0 it is greedy.

        Raises:
            ConfigError: A prompt is empty or too long, or see `plan_generation`.
        """
        for prompt in prompts:
            if not 0 < len(prompt) < self._max_length:
                raise ConfigError(f"the prompt has {len(prompt)} tokens; give one of 1 to {self._max_length - 1}")
        lengths = list(map(len, prompts))
        plan = plan_generation(self._section, lengths, max_tokens, device=self._device, precision=self._precision)
        model = StageModel(self._section, device=self._device, precision=self._precision)
        model.load_weights(self._weights)
        answers: dict[int, Completion] = {}
        for batch in plan.batches:
            generated = self._answer_batch(model, [prompts[index] for index in batch], max_tokens, temperature)
            answers.update(zip(batch, generated, strict=True))
        del model
        gc.collect()  # The model's modules form reference cycles, so only a collection frees its memory.
        return [answers[index] for index in range(len(prompts))]

    def _answer_batch(
        self, model: StageModel, prompts: Sequence[Sequence[int]], max_tokens: int, temperature: float
    ) -> list[Completion]:
        settings = self._settings | ({"do_sample": True, "temperature": temperature} if temperature else {})
        length = max(map(len, prompts))
        # Prompts are padded on the left. The padding is -1 until the attention mask has been made from it.
        rows = [[-1] * (length - len(prompt)) + list(prompt) for prompt in prompts]
        padded = torch.tensor(rows, device=model.device)
        with autocast(model.device, self._precision):
            generated = model.transformer.generate(
                padded.clamp(min=0),
                attention_mask=(padded >= 0).long(),
                max_new_tokens=min(max_tokens, self._max_length - length),
                use_cache=True,
                **settings,
            )
        answers = []
        for prompt, tokens in zip(prompts, generated[:, length:].tolist(), strict=True):
            ends = [index + 1 for index, token in enumerate(tokens) if token in settings["eos_token_id"]]
            own_tokens = tuple(tokens[: min(ends, default=len(tokens))])  # Padding follows the stop token.
            ids = own_tokens[:-1] if ends else own_tokens
            text = self._encoder.decode(ids, skip_special_tokens=True)
            reasoning, answer = self._encoder.read_response(prompt, ids)
            answer = answer.strip() if self._strips_answers else answer
            answers.append(
                Completion(text=text, answer=answer, reasoning=reasoning, finished=bool(ends), tokens=own_tokens)
            )
        return answers
