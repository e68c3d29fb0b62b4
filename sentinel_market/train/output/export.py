"""Converts a result to GGUF for llama.cpp, and writes the Modelfile of Ollama. This is `sentinel model export`.

llama.cpp's own script does the conversion. `converter` runs it as a child process on the merged model.
"""

from __future__ import annotations

import json
import logging
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.train.data.errors import DropRowError, RefuseDataError
from sentinel_market.train.data.parsing.messages import Message
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.output.converter import OLLAMA_WARNING, UNKNOWN_TOKENIZER, name_pre_tokenizer
from sentinel_market.train.output.folder import CARD_FILE, staging_folder, write_tokenizer
from sentinel_market.train.output.merge import merge_result, require_outside, require_unchanged
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.weights import FULL_MODEL_FILES, INDEX_FILE
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import is_file
from sentinel_market.utils.library_errors import PANIC_CLASS, make_tokenizer_error
from sentinel_market.utils.text import escape_controls

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

GGUF_FILE: Final = "model.gguf"
MODELFILE: Final = "Modelfile"
CONVERTER: Final = "convert_hf_to_gguf.py"
_CONTENT: Final = "\ue000"
"""A character of Unicode's private area. It shows where a chat template puts a message."""


def export_gguf(
    folder: Path, out: Path, *, weight_type: str = "f16", converter: Path | None = None, base: Path | None = None
) -> None:
    """Write `model.gguf` and `Modelfile` into `out`. An adapter is merged first, in a temporary folder there.

    Args:
        folder: An unchanged result.
        out: A new or empty folder.
        weight_type: The converter's `--outtype`.
        converter: The script `convert_hf_to_gguf.py` of llama.cpp. By default it is looked for on the PATH.
        base: As in `merge_result`.

    Raises:
        ConfigError: The converter is missing or fails, llama.cpp cannot follow the tokenizer, the result was
            changed, or `out` is in use.
        HubUnreachableError: The base must be downloaded, and the Hub does not answer.
    """
    record = read_record(folder)
    if record.model.boundary_layers:
        raise ConfigError(f"{folder} has narrow boundaries, which llama.cpp cannot run; use it with transformers")
    script = converter or shutil.which(CONVERTER)
    if script is None or not is_file(Path(script)):
        raise ConfigError(
            f"{converter or CONVERTER} is not found; get the sources of llama.cpp, "
            f"and name their script with --converter llama.cpp/{CONVERTER}"
        )
    require_outside(folder, out)
    tokenizer = load_tokenizer(folder)
    modelfile = make_modelfile(tokenizer, chat=record.source.chat)
    pre_tokenizer = name_pre_tokenizer(json.loads(tokenizer.backend_tokenizer.to_str()))
    with staging_folder(out) as staging, tempfile.TemporaryDirectory(dir=staging) as scratch:
        if record.model.is_lora and not record.merged:
            merged = Path(scratch, "merged")
            merge_result(folder, merged, base, dtype="float32")  # Only the converter rounds the weights.
            folder = merged
        else:
            require_unchanged(folder)  # A modified config could make the converter run custom code.
        model_folder = Path(scratch, "model").resolve()
        _write_converter_input(model_folder, folder, chat=record.source.chat)
        options = ["--outfile", staging / GGUF_FILE, "--outtype", weight_type, "--model-name", record.spec.name]
        _run_converter([Path(script).resolve(), pre_tokenizer, model_folder, *options])
        (staging / MODELFILE).write_text(modelfile, encoding="utf-8")


def _write_converter_input(target: Path, result: Path, *, chat: bool) -> None:
    """Link a result's verified model into a new folder. Its tokenizer is written anew, as the converter trusts it."""
    target.mkdir()
    for pattern in (FULL_MODEL_FILES, INDEX_FILE, "config.json", CARD_FILE):
        for path in result.glob(pattern):
            (target / path.name).symlink_to(path.resolve())
    write_tokenizer(target, result, chat=chat)


def _run_converter(arguments: list[object]) -> None:
    converter_module = name_pre_tokenizer.__module__
    command = [sys.executable, "-P", "-m", converter_module, *map(str, arguments)]
    finished = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if finished.returncode == 0:
        if OLLAMA_WARNING in finished.stdout:
            log.warning(OLLAMA_WARNING)
        return
    if finished.returncode == UNKNOWN_TOKENIZER:
        raise ConfigError(
            "this llama.cpp cannot reproduce the model's tokenizer; use transformers or vLLM, or pretrain with a "
            "byte-level BPE that has all 256 bytes, no normalizer, and the pre-tokenizer of GPT-2, SmolLM, Llama 3 or "
            "Qwen2, such as ByteLevel(add_prefix_space=False)"
        )
    last_line = finished.stderr.strip().rpartition("\n")[2]
    reason = escape_controls(last_line[:300]) or f"exit code {finished.returncode}"
    error_class, _, message = reason.partition(": ")
    if error_class.endswith(PANIC_CLASS):  # The converter tokenizes a text of its own.
        raise make_tokenizer_error(message)
    way_out = f"set --converter to the {CONVERTER} of a llama.cpp that knows this model"
    if reason.startswith("ModuleNotFoundError"):
        way_out = "run `pip install gguf sentencepiece`"
    raise ConfigError(f"llama.cpp's converter failed ({reason}); {way_out}")


def make_modelfile(tokenizer: PreTrainedTokenizerBase, *, chat: bool) -> str:
    """Return a Modelfile that makes Ollama format prompts as training did, and decode chats greedily.

    Raises:
        ConfigError: The chat template cannot be written for Ollama.
    """
    lines = [f"FROM ./{GGUF_FILE}"]
    if not chat:
        return "\n".join([*lines, "TEMPLATE {{ .Prompt }}\n"])
    encoder = Encoder(tokenizer)
    try:
        lines.append(f'TEMPLATE """{_translate_template(encoder)}"""')
    except DropRowError, RefuseDataError, ValueError:
        raise ConfigError(
            "the chat template does not write each message once, so Ollama cannot follow it; "
            "use `sentinel model merge`, and run the converter of llama.cpp on that folder"
        ) from None
    stop = encoder.decode([encoder.end_of_answer_id])
    if re.fullmatch(r'[^\s"]+', stop):
        lines.append(f'PARAMETER stop "{stop}"')
    return "\n".join([*lines, "PARAMETER temperature 0", "PARAMETER repeat_penalty 1\n"])


def _quote_for_go(text: str) -> str:
    """Return a Go template action that prints `text`. Escape unprintable characters, which Ollama would drop."""
    quoted = json.dumps(text, ensure_ascii=False)
    return "{{ " + "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in quoted) + " }}"


def _translate_template(encoder: Encoder) -> str:
    """Return the chat format as a Go template, from the text that the Jinja template puts between messages."""

    def split_prompt(*messages: Message) -> list[str]:
        text = encoder.template.render_prompt(list(messages))
        parts = text.removeprefix(encoder.decode(encoder.start_ids)).split(_CONTENT)  # Ollama adds the start token.
        return list(map(_quote_for_go, parts))

    user = Message("user", _CONTENT)
    assistant = Message("assistant", _CONTENT)
    opening, generation_prompt = split_prompt(user)
    _, before_answer, after_answer, _ = split_prompt(user, assistant, user)
    try:
        before_system, after_system, _ = split_prompt(Message("system", _CONTENT), user)
    except DropRowError, RefuseDataError, ValueError:
        pass  # The model knows no system messages.
    else:
        opening = "{{ if .System }}" + before_system + "{{ .System }}" + after_system + "{{ else }}" + opening
        opening += "{{ end }}"
    # Only the last question gets the generation prompt, which may open or close a think block.
    user_turn = '{{ if eq .Role "user" }}{{ .Content }}'
    assistant_turn = '{{ else if eq .Role "assistant" }}' + before_answer + "{{ .Content }}" + after_answer
    return opening + "{{ range .Messages }}" + user_turn + assistant_turn + "{{ end }}{{ end }}" + generation_prompt
