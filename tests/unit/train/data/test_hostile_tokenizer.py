"""No tokenizer file of a model, an adapter or a result chooses a path, code or an unlisted class."""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.parsing.examples import TextExample
from sentinel_market.train.data.tokenization.encoder import Encoder, prompt_tokens
from sentinel_market.train.data.tokenizer import load_tokenizer, read_chat_template
from sentinel_market.train.output.folder import write_tokenizer
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.library_errors import catch_tokenizer_errors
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


@pytest.mark.parametrize("name", ["config.json", "shared_tokenizer.json"])
def test_a_link_to_private_settings_is_refused(folder, tmp_path_factory, name):
    private = tmp_path_factory.mktemp("private") / "login.json"
    private.write_text('{"access_token": "secret"}')
    (folder / "tokenizer_config.json").unlink()
    (folder / name).unlink(missing_ok=True)
    (folder / name).symlink_to(private)
    with pytest.raises(ConfigError, match=f"{name} .* is a link"):
        load_tokenizer(folder)


def test_a_huge_file_is_not_read(folder):
    os.truncate(folder / "chat_template.jinja", 129 << 20)
    with pytest.raises(ConfigError, match="128 MiB"):
        load_tokenizer(folder)


def test_a_panic_of_the_library_is_an_ordinary_error(folder, capfd):
    update(folder / "tokenizer.json", normalizer={"type": "Precompiled", "precompiled_charsmap": ""})
    with pytest.raises(ConfigError, match="no tokenizer"):
        load_tokenizer(folder)
    assert not capfd.readouterr().err


@pytest.mark.parametrize(
    "rules",
    [
        {"normalizer": {"type": "Replace", "pattern": {"Regex": "^(?!the)"}, "content": "xx"}},
        {"pre_tokenizer": None, "model": {"type": "WordLevel", "vocab": {"the first word": 0}, "unk_token": "?"}},
        {"normalizer": {"type": "Replace", "pattern": {"Regex": "<.*>"}, "content": ""}},
    ],
    ids=["panic", "error", "no end token"],
)
def test_a_tokenizer_that_loads_and_then_fails_is_refused(folder, rules):
    update(folder / "tokenizer.json", **rules)
    update(folder / SETTINGS, split_special_tokens=True)
    load_tokenizer(folder)
    with pytest.raises(ConfigError, match="tokenizer"):
        publish(folder)


@pytest.mark.parametrize("is_learned", [True, False])
def test_a_tokenizer_that_fails_on_one_example_is_refused(folder, is_learned):
    example = TextExample((("Z", is_learned), ("b", True)))
    update(folder / "tokenizer.json", normalizer={"type": "Replace", "pattern": {"Regex": "^(?=Z)"}, "content": "xx"})
    encoder = Encoder(load_tokenizer(folder))
    with pytest.raises(ConfigError, match="tokenizer"):
        list(encoder.tokenize_pending(encoder.encode(example).documents))


def test_a_tokenizer_that_fails_to_decode_one_token_is_refused(folder):
    byte_level = json.loads((folder / "tokenizer.json").read_text())["decoder"]
    strip = {"type": "Strip", "content": "Z", "start": 1, "stop": 1}
    update(folder / "tokenizer.json", decoder={"type": "Sequence", "decoders": [strip, byte_level]})
    tokenizer = load_tokenizer(folder)
    with pytest.raises(ConfigError, match="tokenizer"):
        Encoder(tokenizer).decode(tokenizer.encode("Z"))


@pytest.mark.parametrize(
    "settings",
    [
        {"chat_template": 5},
        {"chat_template": {"default": 5}},
        {"chat_template": {"default": "a", "x" * 300: "b"}},
        {"chat_template": {"default": "a"} | {str(number): "" for number in range(100)}},
        {"legacy": "\ud800"},
    ],
    ids=["number", "named number", "long name", "many files", "surrogate"],
)
def test_settings_that_a_result_cannot_hold_are_refused_before_training(folder, settings):
    (folder / "chat_template.jinja").unlink()
    update(folder / SETTINGS, **settings)
    with pytest.raises(ConfigError):
        load_tokenizer(folder)


def test_a_template_that_writes_invalid_unicode_is_refused(folder):
    tokenizer = load_tokenizer(folder, r"{{ '\ud800' }}{{ messages[0].content }}")
    with pytest.raises(ConfigError, match="template"):
        prompt_tokens(tokenizer, "Hello", chat=True)


def test_other_output_survives_a_call_of_the_tokenizer(capfd):
    with catch_tokenizer_errors():
        os.write(2, b"during ")
    os.write(2, b"after")
    assert capfd.readouterr().err == "during after"
