"""Generates text with a base model or a trained result."""

from __future__ import annotations

import gc
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch

from sentinel_market.engine.compute.device import find_backend, free_device_memory, is_cpu, require_device
from sentinel_market.engine.config.spec import ModelSection, Precision, SamplingSection, TrainSpec
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.engine.models.architecture import max_seq_len
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.completions import Episode, Prompts, pad_rows, unpad_rows
from sentinel_market.estimates import memory
from sentinel_market.train.data.errors import DropRowError, RefuseDataError
from sentinel_market.train.data.packing import to_sequences
from sentinel_market.train.data.parsing.cells import as_message_list
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.parsing.examples import ChatExample, RowReader
from sentinel_market.train.data.parsing.messages import Message
from sentinel_market.train.data.parsing.reward_rows import chat_as_row
from sentinel_market.train.data.prepare import Sample
from sentinel_market.train.data.tokenization.documents import Document
from sentinel_market.train.data.tokenization.encoder import Encoder, prompt_tokens
from sentinel_market.train.data.tokenization.tools import detect_tool_format, encode_open_prompt
from sentinel_market.train.data.tokenizer import generation_config, load_tokenizer, saved_stop_ids
from sentinel_market.train.evaluation.transcripts import make_transcript
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.record import RunSources, read_record
from sentinel_market.train.output.weights import ADAPTER_FILE, FULL_MODEL_FILES, flatten_tensors, read_tensors
from sentinel_market.train.rewards.batches import EnvironmentBatch
from sentinel_market.train.rewards.decoding import read_completion
from sentinel_market.train.rewards.environments import LoadedEnvironment
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.errors import ConfigError, InsufficientMemoryError
from sentinel_market.utils.memory import add_wsl_hint, free_memory
from sentinel_market.utils.text import format_gigabytes

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_MIN_TEMPERATURE: Final = 1e-20
"""Logits that are divided by less could overflow."""
_WAVE_SIZES: Final = (32, 16, 8, 4, 2, 1)
"""How many prompts are answered together. The first size that fits the memory is taken."""
_MAX_OPEN_EPISODES: Final = 128
"""An episode's environment stays open until the episode is scored, and may hold a process or a connection."""

Prompt = str | Sequence[dict[str, Any]]
"""A user's message, the beginning of a text, or a chat as messages with a `role` and a `content`."""


def split_episodes(num_samples: int, environment: LoadedEnvironment | None) -> list[slice]:
    """Return the parts of the samples that are answered and scored together. Without an environment there is one."""
    size = _MAX_OPEN_EPISODES if environment else num_samples
    return [slice(start, start + size) for start in range(0, num_samples, size)]


def _read_chat(prompt: Prompt) -> ChatExample:
    """Read messages as training reads those in a prompt column. Raises DropRowError or RefuseDataError."""
    if isinstance(prompt, str):
        return ChatExample((Message("user", prompt),))
    messages = list(prompt)
    if not as_message_list(messages):
        raise DropRowError("it is no list of messages with a role and a content")
    reader = RowReader({"prompt": messages}, {"prompt": "prompt"}, ColumnMap.parse("", prompts=True))
    chat, _ = reader.read_prompt()
    return chat


@contextmanager
def _prompt_errors(prompt: Prompt) -> Iterator[None]:
    """Turn the errors about a dataset's row into a ConfigError about the prompt."""
    try:
        yield
    except DropRowError as error:
        raise ConfigError(f"the prompt {prompt!r:.80} cannot be used: {error}; change the prompt") from None
    except RefuseDataError as error:
        raise ConfigError(f"the prompt {error}") from None


def plan_batches(lengths: Sequence[int], max_tokens: int, max_length: int) -> Iterator[tuple[int, list[int]]]:
    """Yield each batch's token limit for answers and the indices of its prompts, the shortest prompts first.

    Only a prompt near the model's `max_length` gets fewer than `max_tokens`. A wave is padded to its longest prompt,
    so the sequences of a batch differ by less than a factor of two.
    """

    def classify(index: int) -> tuple[int, int]:
        length = lengths[index]
        limit = min(max_tokens, max_length - length)
        power_of_two = (length + max_tokens).bit_length()
        return limit, power_of_two

    shortest_first = sorted(range(len(lengths)), key=lambda index: lengths[index])
    for (limit, _), batch in groupby(shortest_first, classify):
        yield limit, list(batch)


def choose_precision(spec: TrainSpec, device: str) -> Precision:
    """Return the precision of generation: bf16 on a GPU that has it, unless the run trained on a GPU in fp32."""
    if is_cpu(device) or not find_backend(device).has_bf16(device):
        return "fp32"
    return spec.training.precision if spec.compute_class.is_gpu else "bf16"


class GenerationPlan(NamedTuple):
    """The maximum number of prompts that are answered together, and the peak memory of the device in bytes."""

    wave_size: int
    device_bytes: int


def plan_generation(
    model: ModelSection, lengths: Sequence[int], max_tokens: int, *, device: str, precision: Precision
) -> GenerationPlan:
    """Return the largest waves of prompts of these lengths that fit the memory that is free now.

    Raises:
        ConfigError: The device does not work. The subclass InsufficientMemoryError means that a prompt does not fit.
    """
    require_device(device)
    free_on_gpu = free_device_memory(device)
    # The estimate includes the libraries and the CUDA context, which this process has loaded already.
    already_used = memory.PROGRAM_BYTES if free_on_gpu is None else memory.GPU_RUNTIME_BYTES
    free_bytes = free_memory() if free_on_gpu is None else free_on_gpu
    available = free_bytes + already_used
    longest = max(lengths, default=0) + max_tokens
    model = replace(model, seq_len=min(longest, max_seq_len(model)))
    for wave_size in _WAVE_SIZES:
        rows = min(wave_size, len(lengths))
        needed = memory.generation_bytes(model, rows=rows, precision=precision, device_type=torch.device(device).type)
        if needed <= available:
            return GenerationPlan(wave_size, needed)
    way_out = "use `sentinel model export` and llama.cpp" if is_cpu(device) else "use --device cpu"
    if model.is_lora and model.quantization == "none":
        way_out += ", or train with --quantization nf4"
    shortage = (
        f"generating text needs {format_gigabytes(needed)} on {device}, which has {format_gigabytes(available)} free"
    )
    if is_cpu(device):
        shortage = add_wsl_hint(shortage)
    raise InsufficientMemoryError(f"{shortage}; {way_out}")


@dataclass(frozen=True)
class Answers:
    """One completion for each sample. Episodes also have their environments, and `EnvironmentResponder.metrics`."""

    completions: list[Completion]
    environments: EnvironmentBatch | None = None
    metrics: dict[str, float] = field(default_factory=dict)


class _UnscoredResponder(EnvironmentResponder):
    """Leaves the environments open, for the caller's metrics."""

    def score(self, episodes: Sequence[Episode]) -> torch.Tensor:
        return torch.zeros(len(episodes), 0)


@dataclass
class TextGenerator:
    """A model with its tokenizer. It is loaded like a stage, and takes the device's memory only while it computes.

    Attributes:
        weights: All trained parameters as one flat vector, with the whole model as a single pipeline stage.
        source: The run's sources, which tell whether its data were chats.
        sampling: The settings of a GRPO run, with its environment and its limit on the turns.
        stop_ids: More tokens that end an answer, besides the tokenizer's own.
        precision: See `choose_precision`.
    """

    model: ModelSection
    tokenizer: PreTrainedTokenizerBase
    weights: torch.Tensor
    source: RunSources
    sampling: SamplingSection | None = None
    stop_ids: Sequence[int] = ()
    device: str = "cpu"
    precision: Precision = "fp32"

    def __post_init__(self) -> None:
        self.encoder = Encoder(self.tokenizer)
        self.max_length = max_seq_len(self.model)
        self.tool_format = self.source.tool_format
        trained_limit = self.sampling and self.sampling.max_tool_calling_iterations
        self.max_tool_calling_iterations = trained_limit or TrainOptions().max_tool_calling_iterations
        ends = generation_config(self.tokenizer, self.stop_ids, chat=self.source.chat)["eos_token_id"]
        self._stop_tokens = tuple(token for token in ends + self.encoder.call_end_ids if token < self.model.vocab_size)
        self._strips_answers = self.source.chat and not self.encoder.template.is_raw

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
        return cls(
            model,
            load_tokenizer(folder),
            weights,
            source=record.source,
            sampling=record.spec.training.sampling,
            stop_ids=saved_stop_ids(folder),
            device=device,
            precision=precision,
        )

    def prompt(self, prompt: Prompt) -> list[int]:
        """Return the tokens of a prompt, in the format of the training data. Raises ConfigError."""
        if isinstance(prompt, str):
            return prompt_tokens(self.tokenizer, prompt, self.source.chat)
        if not self.source.chat:
            raise ConfigError("the prompt is a list, but the model was trained on plain text; pass one string")
        with _prompt_errors(prompt):
            return self.encoder.encode_prompt(_read_chat(prompt))

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        max_tokens: int,
        temperature: float = 0.0,
        *,
        advance: Callable[[int], None] | None = None,
    ) -> list[Completion]:
        """Return one answer for each prompt of token ids.

        At temperature 0 it is greedy. Otherwise it samples from the whole vocabulary, with a new seed in each call.
        After each wave, `advance` gets the number of its answers.

        Raises:
            ConfigError: A prompt or the temperature is out of range, the model overflows, or see `plan_generation`.
        """
        for prompt in prompts:
            if not 0 < len(prompt) < self.max_length:
                raise ConfigError(f"the prompt has {len(prompt)} tokens; give one of 1 to {self.max_length - 1}")
        # Each batch has its own wave size. The memory estimates include the model, so plan before loading it.
        lengths = [len(prompt) for prompt in prompts]
        waves = []
        for limit, batch in plan_batches(lengths, max_tokens, self.max_length):
            sampling = self._plan_sampling([lengths[index] for index in batch], limit, temperature)
            for start in range(0, len(batch), sampling.wave_size):
                waves.append((batch[start : start + sampling.wave_size], sampling))

        model = self._load_model()
        if is_cpu(self.device):
            self._upcast_if_room(model, longest=max(lengths, default=0) + max_tokens)
        answers: dict[int, Completion] = {}
        for indices, sampling in waves:
            wave = [prompts[index] for index in indices]
            completions = self._answer_wave(model, wave, sampling, temperature=temperature)
            answers.update(zip(indices, completions, strict=True))
            if advance:
                advance(len(wave))
        del model
        gc.collect()  # The model's modules form reference cycles, so only a collection frees its memory.
        return [answers[index] for index in range(len(prompts))]

    def _answer_wave(
        self, model: StageModel, prompts: Sequence[Sequence[int]], sampling: SamplingSection, *, temperature: float
    ) -> list[Completion]:
        # The batch's index selects the random numbers, and None is greedy.
        batch_index = secrets.randbits(64) if temperature else None
        tokens, probabilities = model.sample(prompts, self._make_config(sampling), batch_index)
        if probabilities.isnan().any():
            raise ConfigError(
                f"the model's probabilities are NaN at temperature {temperature:g}; "
                "check its files with `sentinel model verify`, or train it with a lower --learning-rate"
            )
        completions = []
        for prompt, row in zip(prompts, unpad_rows(tokens), strict=True):
            completion = read_completion(self.encoder.decode_answer, prompt, row, sampling)
            if self._strips_answers:
                completion = replace(completion, answer=completion.answer.strip())
            completions.append(completion)
        return completions

    @contextmanager
    def answer(
        self,
        samples: Sequence[Sample],
        environment: LoadedEnvironment | None,
        max_tokens: int,
        *,
        temperature: float = 0.0,
        first_seed: int = 0,
        advance: Callable[[int], None] | None = None,
    ) -> Iterator[Answers]:
        """Answer each sample, or play one episode for it as in training. The environments close with the context.

        The seeds of the environments count up from `first_seed`, so every model gets the same tasks.

        Raises:
            ConfigError: See `generate`.
            RewardError: The environment has failed.
        """
        tokens = [sample.prompt_tokens for sample in samples]
        if environment is None:
            yield Answers(self.generate(tokens, max_tokens, temperature, advance=advance))
            return
        lengths = [len(prompt) + max_tokens for prompt in tokens]  # A later turn's prompt is the episode so far.
        if max(lengths) > self.max_length:
            raise ConfigError(
                f"the model reads only {self.max_length} tokens; shorten the prompt, or lower --max-tokens"
            )
        sampling = replace(
            self._plan_sampling(lengths, max_tokens, temperature),
            environment=environment.spec,
            max_tool_calling_iterations=self.max_tool_calling_iterations,
        )
        prompts = Prompts(
            pad_rows(tokens),
            reward_rows=[sample.row.to_bytes() for sample in samples],
            vocabulary=make_vocabulary(self.tokenizer, self.model.vocab_size),
            index=secrets.randbits(32),
            seeds=range(first_seed, first_seed + len(samples)),
        )
        with closing(_UnscoredResponder(prompts, sampling, 1, environment=environment)) as responder:
            sampled = self._load_model().compute_completions(
                prompts, self._make_config(sampling), make_responder=lambda *_: responder, greedy=not temperature
            )
            gc.collect()  # This frees the model, as in `generate`.
            episodes = sampled.episodes()
            completions = [
                replace(completion, transcript=make_transcript(prompts.vocabulary, [], episode, sampling))
                for completion, episode in zip(responder.read(episodes), episodes, strict=True)
            ]
            if advance:
                advance(len(samples))
            yield Answers(completions, responder.environments, responder.measure(episodes))

    def compute_losses(self, documents: Iterable[Document]) -> Iterator[list[tuple[int, float]]]:
        """Yield the target tokens of each document with their cross-entropy in nats, from a forward pass of its own.

        Raises:
            ConfigError: The model lacks a token.
            NonFiniteError: A loss is NaN or Inf.
        """
        model = self._load_model()
        for document in documents:
            sequences = to_sequences([[document]], len(document), padding_id=0)
            problem = sequences.find_problem(len(document), self.model.vocab_size)
            if problem:
                raise ConfigError(f"the data {problem}; use the model's own tokenizer")
            (output,) = model.compute_outputs([Microbatch(*sequences.take([0]))], self._make_config(None), None)
            assert output.losses is not None
            targets = sequences.targets[sequences.targets != IGNORED]
            yield list(zip(targets.tolist(), output.losses.tolist(), strict=True))
        del model
        gc.collect()  # This frees the model, as in `generate`.

    def open_prompt(self, prompt: Prompt, columns: dict[str, Any], environment: LoadedEnvironment) -> Sample:
        """Return a prompt for `answer`, with the columns for `reset`. It adopts the format of these tools.

        Raises:
            ConfigError: The chat template cannot show the tools, or the last message is not the user's.
        """
        self.tool_format = detect_tool_format(self.encoder, environment.spec.schemas, {})
        with _prompt_errors(prompt):
            chat = replace(_read_chat(prompt), tools=environment.spec.schemas)
            tokens = encode_open_prompt(self.encoder, chat)
        row = replace(chat_as_row(chat.messages, None), columns=columns, location="the columns of --row")
        return Sample(tokens, chat.messages[-1].content, answer="", num_answer_tokens=0, row=row)

    def _plan_sampling(self, lengths: Sequence[int], max_tokens: int, temperature: float) -> SamplingSection:
        if not isinstance(temperature, int | float) or not (temperature == 0 or temperature >= _MIN_TEMPERATURE):
            raise ConfigError(f"the temperature is {temperature!r}; give 0, or at least {_MIN_TEMPERATURE:g}")
        plan = plan_generation(self.model, lengths, max_tokens, device=self.device, precision=self.precision)
        return SamplingSection(
            group_size=1,
            wave_size=plan.wave_size,
            temperature=temperature or 1,
            max_tokens=max_tokens,
            stop_tokens=self._stop_tokens,
            rewards=(),
            tool_format=self.tool_format,
        )

    def _make_config(self, sampling: SamplingSection | None) -> TrainingConfig:
        # Nothing is trained, so the steps and the learning rate are placeholders.
        return TrainingConfig(steps=1, learning_rate=1, microbatch_size=1, precision=self.precision, sampling=sampling)

    def _load_model(self) -> StageModel:
        section = replace(self.model, seq_len=memory.PREFILL_TOKENS)  # The decoder prefills one microbatch at a time.
        model = StageModel(section, device=self.device, precision=self.precision)
        model.load_weights(self.weights)
        if is_cpu(self.device) and self.model.is_lora:
            _remove_zero_adapters(model)
        return model

    def _upcast_if_room(self, model: StageModel, *, longest: int) -> None:
        """Copy frozen 16-bit matrices to fp32 if there is ample memory. Otherwise each token converts them again."""
        matrices = [weight for weight in model.parameters() if weight.dtype in (torch.bfloat16, torch.float16)]
        copy_bytes = 4 * sum(matrix.numel() for matrix in matrices)
        section = replace(self.model, seq_len=min(longest, self.max_length))
        needed = memory.generation_bytes(section, rows=max(_WAVE_SIZES), precision="fp32", device_type="cpu")
        if needed + copy_bytes <= free_memory():
            for matrix in matrices:
                matrix.data = matrix.data.float()


def _remove_zero_adapters(model: StageModel) -> None:
    """Remove the LoRA layers that add only zeros. A base model is loaded with such an untrained adapter."""
    from peft.tuners.lora import Linear

    for name, layer in list(model.transformer.named_modules()):
        if isinstance(layer, Linear) and not layer.get_parameter("lora_B.default.weight").any():
            model.transformer.set_submodule(name, layer.get_base_layer())
