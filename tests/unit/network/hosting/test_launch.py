"""The environment that `sentinel network up` gives to its programs."""

import os
from pathlib import Path
from unittest import mock

import pytest

from sentinel_market.cli.coordinator import coordinator
from sentinel_market.cli.network import up
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.launch import (
    _base_environment,
    _coordinator_arguments,
    _coordinator_variables,
    split_options,
)
from sentinel_market.network.hosting.options import ShareOptions, resolve_options
from sentinel_market.utils.settings import load_settings


def test_programs_inherit_the_gas_price_limit_but_no_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_MAX_GAS_PRICE", "250")
    secret_names = {"SENTINEL_PASSWORD", "SENTINEL_RPC", "SENTINEL_DATABASE", "AWS_SECRET_ACCESS_KEY", "PGPASSWORD"}
    secret_names.add("SENTINEL_RELAY")
    for name in secret_names:
        monkeypatch.setenv(name, "secret")

    environment = _base_environment(NetworkFolder(tmp_path))

    assert secret_names.isdisjoint(environment)
    with mock.patch.dict(os.environ, environment, clear=True):
        assert load_settings().max_gas_price == 250


def test_the_relays_url_reaches_the_coordinator_on_no_command_line(tmp_path: Path) -> None:
    url, folder = "valkey://:hunter2@host", NetworkFolder(tmp_path)
    options = ShareOptions(relay=url)

    assert split_options(None, {"relay": url}) == ([], {"SENTINEL_RELAY": url})
    assert _coordinator_variables(folder, options)["SENTINEL_RELAY"] == url
    assert "hunter2" not in f"{options!r} {_coordinator_arguments(folder, options, 'host', has_tls=False)}"


@pytest.mark.parametrize("limit", ["account", "job", "unaccepted", "blob", "relay"])
def test_a_storage_limit_reaches_the_coordinator_also_after_a_restart(tmp_path: Path, limit: str) -> None:
    name = f"max_{limit}_gb"
    given = {name: up.make_context("up", [f"--max-{limit}-gb", "77"]).params[name]}
    stored = ShareOptions.model_validate_json(resolve_options(given, None).model_dump_json())

    arguments = _coordinator_arguments(NetworkFolder(tmp_path), resolve_options({}, stored), "host", has_tls=False)

    values = coordinator.make_context("coordinator", arguments).params
    assert [key for key, value in values.items() if value == 77] == [name]
