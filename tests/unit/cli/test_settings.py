"""Settings from the environment."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import (
    VARIABLE_HELP,
    Settings,
    environment_without_settings,
    hide_secrets,
    load_settings,
)


def load_from(variables: dict[str, str]) -> Settings:
    with patch.dict(os.environ, environment_without_settings() | variables, clear=True):
        return load_settings()


def test_defaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = load_from({})
    assert settings.home == Path.home() / ".sentinel"
    assert settings.network_file == settings.home / "network.json"
    assert settings.keys_dir == settings.home / "keys"
    assert settings.rpc == ()
    assert settings.coordinator is None
    assert settings.confirmations is None
    assert settings.password.read() is None
    assert not settings.debug


def test_everything_set(tmp_path: Path) -> None:
    (tmp_path / "pw").write_text("secret words\nignored\n")
    settings = load_from(
        {
            "SENTINEL_HOME": str(tmp_path),
            "SENTINEL_NETWORK": str(tmp_path / "n.json"),
            "SENTINEL_RPC": "http://a:1, https://b:2",
            "SENTINEL_COORDINATOR": "http://c",
            "SENTINEL_PASSWORD_FILE": str(tmp_path / "pw"),
            "SENTINEL_CONFIRMATIONS": "3",
            "SENTINEL_MAX_GAS_PRICE": "0.5",
            "SENTINEL_DEBUG": "1",
            "PATH": "/bin",
        }
    )
    assert settings.rpc == ("http://a:1", "https://b:2")
    assert settings.network_file == tmp_path / "n.json"
    assert settings.confirmations == 3
    assert settings.max_gas_price == 0.5
    assert settings.debug
    assert settings.password.read() == "secret words"


@pytest.mark.parametrize("price", ["-1", "nan", "inf", "5 gwei"])
def test_a_bad_gas_price_is_named(price: str) -> None:
    with pytest.raises(ConfigError, match=f"SENTINEL_MAX_GAS_PRICE={price!r}"):
        load_from({"SENTINEL_MAX_GAS_PRICE": price})


def test_all_problems_are_reported_at_once(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError) as caught:
        load_from(
            {
                "SENTINEL_HOME": str(tmp_path / "file"),
                "SENTINEL_RPC": "a:1",
                "SENTINEL_COORDINATOR": "c",
                "SENTINEL_PASSWORD": "p",
                "SENTINEL_PASSWORD_FILE": "f",
                "SENTINEL_CONFIRMATIONS": "-1",
                "SENTINEL_DEBUG": "maybe",
                "SENTINEL_HOMME": "x",
            }
        )
    text = str(caught.value)
    for start in ("HOME=", "RPC:", "COORDINATOR:", "PASSWORD_FILE=", "CONFIRMATIONS=", "DEBUG=", "HOMME "):
        assert f"SENTINEL_{start}" in text


@pytest.mark.parametrize("content", [None, "", "\nx"])
def test_a_bad_password_file_is_named(tmp_path: Path, content: str | None) -> None:
    file = tmp_path / "pw"
    if content is not None:
        file.write_text(content)
    settings = load_from({"SENTINEL_PASSWORD_FILE": str(file)})
    with pytest.raises(ConfigError, match=str(file)):
        settings.password.read()


def test_the_password_is_not_shown() -> None:
    settings = load_from({"SENTINEL_PASSWORD": "hunter2"})
    assert "hunter2" not in repr(settings)
    assert settings.password.read() == "hunter2"


@pytest.mark.parametrize("password", ["", " null ", "[1]", "caf\udce9"])
def test_a_password_is_taken_as_it_is_also_when_hidden(password: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.utils.settings._hidden", {})
    monkeypatch.setenv("SENTINEL_PASSWORD", password)
    assert load_settings().password.read() == password
    hide_secrets()
    assert load_settings().password.read() == password


def test_the_hot_key_is_neither_shown_nor_inherited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.utils.settings._hidden", {})
    monkeypatch.setenv("SENTINEL_HOT_KEY", "hunter2")
    hide_secrets()
    assert "SENTINEL_HOT_KEY" not in os.environ
    assert load_settings().hot_key == "hunter2"
    assert "hunter2" not in repr(load_settings())


@pytest.mark.parametrize("name", ["SENTINEL_RPC", "SENTINEL_COORDINATOR", "SENTINEL_PASWORD"])
@pytest.mark.parametrize("url", ["wss://me:hunter2@node.example/hunter2", "wss://me:hunter2/hunter2@node.example"])
def test_an_error_is_one_line_without_secrets(name: str, url: str) -> None:
    with pytest.raises(ConfigError, match=name) as caught:
        load_from({name: url, "SENTINEL_PASSWORD": "hunter2", "SENTINEL_PASSWORD_FILE": "file"})
    assert "hunter2" not in str(caught.value)
    assert "\n" not in str(caught.value)
    assert caught.value.__context__ is None  # A traceback would show pydantic's error, with the values.


def test_empty_and_lower_case_variables_are_ignored() -> None:
    empty = {name: "" for name in VARIABLE_HELP if name not in ("SENTINEL_PASSWORD", "SENTINEL_HOT_KEY")}
    assert load_from(empty | {"sentinel_debug": "1", "debug": "1"}) == load_from({})


def test_a_home_that_cannot_be_inspected_is_a_wrong_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_HOME", "x" * 300)
    with pytest.raises(ConfigError, match=r"SENTINEL_HOME.*too long"):
        load_settings()
