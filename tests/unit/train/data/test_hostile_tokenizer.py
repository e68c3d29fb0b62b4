"""No tokenizer file of a model, an adapter or a result chooses a path, code or an unlisted class."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.tokenizer import load_tokenizer, read_chat_template
from sentinel_market.train.output.folder import write_tokenizer
from sentinel_market.utils.errors import ConfigError
from tests.support.hostile_tokenizers import SECRET, holds_secret, run_code, steal_file

SETTINGS = "tokenizer_config.json"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    byte_tokenizer().save_pretrained(tmp_path / "model")
    return tmp_path / "model"


@pytest.fixture
def private_vocabulary(tmp_path: Path) -> str:
    path = tmp_path / "private.json"
    path.write_text(json.dumps(byte_tokenizer().get_vocab() | {SECRET: 260}))
    return str(path)


def update(path: Path, **values: Any) -> None:
    earlier = json.loads(path.read_text()) if path.exists() else {}
    path.write_text(json.dumps(earlier | values))


def publish(folder: Path) -> Path:
    out = folder.with_name("out")
    out.mkdir()
    write_tokenizer(out, folder, chat=False)
    return out


@pytest.mark.parametrize("attack", [steal_file, run_code])
def test_a_folder_reads_no_private_file_and_runs_no_code(folder, tmp_path, monkeypatch, attack):
    monkeypatch.setattr("builtins.input", lambda _: "y")
    (folder / "tokenizer.json").unlink()
    for name, content in attack(tmp_path).items():
        (folder / name).write_text(json.dumps(content))
    with suppress(ConfigError):
        publish(folder)
    assert not holds_secret(tmp_path / "out")
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("file", [SETTINGS, "special_tokens_map.json"])
def test_a_listed_class_gets_no_path(folder, private_vocabulary, file):
    (folder / "tokenizer.json").unlink()
    (folder / "vocab.json").write_text(json.dumps(byte_tokenizer().get_vocab()))
    (folder / "merges.txt").write_text("")
    update(folder / SETTINGS, tokenizer_class="GPT2Tokenizer")
    update(folder / file, vocab=private_vocabulary)
    assert not holds_secret(publish(folder))


@pytest.mark.parametrize("kind", ["path", "huge id"])
def test_a_vocabulary_must_list_its_tokens_with_small_ids(folder, private_vocabulary, kind):
    vocabulary = private_vocabulary if kind == "path" else byte_tokenizer().get_vocab() | {"far": 2**23}
    update(folder / "tokenizer.json", model={"type": "BPE", "vocab": vocabulary, "merges": []})
    update(folder / SETTINGS, tokenizer_class="GPT2Tokenizer")
    with pytest.raises(ConfigError, match="no valid vocabulary"):
        load_tokenizer(folder)


@pytest.mark.parametrize("file", [SETTINGS, "config.json"])
def test_an_unlisted_class_is_refused(folder, file):
    update(folder / SETTINGS, tokenizer_class=None)
    update(folder / file, tokenizer_class="AutoModel")
    with pytest.raises(ConfigError, match="AutoModel"):
        load_tokenizer(folder)


def test_an_unlisted_family_chooses_no_class(folder):
    update(folder / SETTINGS, tokenizer_class=None)
    update(folder / "config.json", model_type="roberta")
    assert type(load_tokenizer(folder)) is type(byte_tokenizer())


def test_another_tokenizer_file_cannot_be_named(folder, tmp_path):
    byte_tokenizer().backend_tokenizer.save(str(tmp_path / "tokenizer.1.json"))
    update(folder / SETTINGS, fast_tokenizer_files=["../tokenizer.1.json"])
    with pytest.raises(ConfigError, match="fast_tokenizer_files"):
        load_tokenizer(folder)


@pytest.mark.parametrize("group", ["extra_special_tokens", "model_specific_special_tokens"])
def test_a_result_passes_no_unlisted_setting_on(folder, group):
    update(folder / SETTINGS, processor_class="Other", **{group: {"gguf_file": "a", "image_token": "<|user|>"}})
    settings = json.loads((publish(folder) / SETTINGS).read_text())
    assert settings["image_token"] == "<|user|>"
    assert not settings.keys() & {"gguf_file", "processor_class"}


@pytest.mark.parametrize(
    ("name", "read"),
    [("tokenizer.model", publish), ("chat_template.jinja", publish), ("chat_template.jinja", read_chat_template)],
)
def test_a_link_to_a_private_file_is_refused(folder, private_vocabulary, name, read):
    (folder / name).unlink(missing_ok=True)
    (folder / name).symlink_to(private_vocabulary)
    with pytest.raises(ConfigError, match=f"{name} .* link"):
        read(folder)


def test_a_huge_file_is_not_read(folder):
    os.truncate(folder / "chat_template.jinja", 129 << 20)
    with pytest.raises(ConfigError, match="128 MiB"):
        load_tokenizer(folder)


def test_a_panic_of_the_library_is_an_ordinary_error(folder):
    update(folder / "tokenizer.json", normalizer={"type": "Precompiled", "precompiled_charsmap": ""})
    with pytest.raises(ConfigError, match="no tokenizer"):
        load_tokenizer(folder)
