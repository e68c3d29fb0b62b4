"""Generate a few texts from the newest evaluated checkpoint of a pool's job, for the run's web page.

Nothing may wait for these texts, or fail with them. So generation uses neither the job's process nor the job's outbox,
and never a GPU. One background thread serves all jobs, and starts a child process for each checkpoint. Only that child
parses the organizer's tokenizer, without `transformers` and without a chat template, because both can run code.
"""

import json
import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import torch
from tokenizers import Tokenizer
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.hub import download_small_files
from sentinel_market.engine.stages.inference import InferenceModel
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.job import MAX_TOKENIZER_BYTES, JobSpec
from sentinel_market.protocol.messages import (
    GENERATION_PROMPTS,
    MAX_COMPLETION_LENGTH,
    GenerationMessage,
    sign_message,
)
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.isolation import limit_memory, run_isolated
from sentinel_market.utils.memory import free_memory

log = logging.getLogger(__name__)

_MAX_TOKENS: Final = 56
"""The most tokens of a prompt with its completion."""
_TEMPERATURE: Final = 0.7
_TOP_K: Final = 40
_COMPLETION_SECONDS: Final = 30
"""A completion ends early after this time, so a large model writes a shorter one."""
_TIMEOUT_SECONDS: Final = 300
_MAX_WORKING_BYTES: Final = 4 << 30
"""The memory for the tokenizer and the forward passes."""


class NewestTasks:
    """Runs tasks one at a time in a background thread. A job's new task replaces the job's waiting task."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, Callable[[], None]] = {}
        self._is_running = False

    def add(self, job_id: str, task: Callable[[], None]) -> None:
        """Queue a task, and return at once. The task's errors are only logged."""
        with self._lock, suppress(RuntimeError):  # If the system has no thread left, the next call tries again.
            self._waiting[job_id] = task
            if not self._is_running:
                threading.Thread(target=self._run, name="text generation", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._is_running = False
                    return
                job_id = next(iter(self._waiting))
                task = self._waiting.pop(job_id)
            try:
                task()
            except Exception as error:  # noqa: BLE001 (the other jobs still need this thread)
                log.info("The page of job %.8s gets no new text: %s.", job_id, error)


_TASKS: Final = NewestTasks()


def schedule_generation(
    participant: Participant, job_id: str, spec: JobSpec, *, weights: Sequence[Tensor], steps: int
) -> None:
    """Publish a checkpoint's texts in the background, if the job shares its tokenizer, as the job of a pool does.

    Args:
        weights: The trained weights of each pipeline stage, after `steps` steps of this job.
    """
    if spec.tokenizer is not None:
        _TASKS.add(job_id, partial(_publish, participant, job_id, spec, weights=weights, steps=steps))


def _publish(participant: Participant, job_id: str, spec: JobSpec, *, weights: Sequence[Tensor], steps: int) -> None:
    assert spec.tokenizer is not None
    if participant.stopping.is_set():
        return
    # The weights are memory-mapped, so the child shares them.
    working_bytes = min(free_memory() // 4, _MAX_WORKING_BYTES)
    blob = participant.coordinator.get_blob(job_id, spec.tokenizer.digest, max_bytes=spec.tokenizer.size)
    if blob is None:
        raise MalformedError("its organizer has not uploaded the tokenizer")
    arguments = (spec.model, list(weights), bytes(blob), working_bytes)
    completions = run_isolated(_generate, *arguments, timeout=_TIMEOUT_SECONDS, stopping=participant.stopping)
    message = GenerationMessage(job=job_id, steps=steps, completions=completions)
    participant.coordinator.post_message(job_id, sign_message(participant.key, message).envelope)


def _generate(model: ModelSection, weights: Sequence[Tensor], blob: bytes, working_bytes: int) -> tuple[str, ...]:
    """In a child process, return a completion of each prompt. `blob` is the submitter's `SharedTokenizer`."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    network = InferenceModel(model, weights)
    limit_memory(working_bytes)
    if model.is_on_hub:
        folder = download_small_files(model, ["tokenizer.json"], max_bytes=MAX_TOKENIZER_BYTES)
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    else:
        tokenizer = Tokenizer.from_str(json.loads(blob)["tokenizer_json"])
    tokenizer.no_padding()
    return tuple(_complete(network, tokenizer, prompt) for prompt in GENERATION_PROMPTS)


def _complete(network: InferenceModel, tokenizer: Tokenizer, prompt: str) -> str:
    """Sample up to the first special token."""
    special_ids = {index for index, token in tokenizer.get_added_tokens_decoder().items() if token.special}
    ids = tokenizer.encode(prompt).ids
    max_tokens = min(_MAX_TOKENS, network.section.seq_len) - len(ids)
    if max_tokens <= 0:
        return ""
    (new_ids,) = network.generate(
        [ids], max_tokens, special_ids, temperature=_TEMPERATURE, top_k=_TOP_K, max_seconds=_COMPLETION_SECONDS
    )
    prompt_length = len(tokenizer.decode(ids))
    text = tokenizer.decode(ids + new_ids, skip_special_tokens=True)[prompt_length:]
    # The message has a size limit, and JSON would write six bytes for a control character.
    text = text.encode()[:MAX_COMPLETION_LENGTH].decode(errors="ignore")
    return "".join(character for character in text if character.isprintable() or character in "\n\t")
