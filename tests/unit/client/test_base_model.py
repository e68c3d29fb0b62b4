"""The base model's weights are read after the quote and before any payment."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.client import Client
from sentinel_market.client.quoting.quote import with_base_model
from sentinel_market.data.byte_tokenizer import byte_tokenizer
from sentinel_market.training.memory import local_bytes
from sentinel_market.utils.errors import ConfigError
from tests.support.models import write_model
from tests.unit.client.support import chat_rows, quote, write_rows


def tiny_base(folder: Path, *, dtype: torch.dtype, declared: str | None) -> Path:
    write_model(folder, dtype=dtype)
    byte_tokenizer().save_pretrained(folder)
    config = folder / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"dtype": declared}))
    return folder


@pytest.fixture
def understated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A model that is larger than its config.json says, on a machine that then needs smaller microbatches."""
    folder = tiny_base(tmp_path / "model", dtype=torch.float32, declared="bfloat16")
    free_bytes = local_bytes(quote(folder, local=True).spec)
    monkeypatch.setattr("sentinel_market.client.quoting.hardware.free_memory", lambda: free_bytes)
    return folder


@pytest.mark.parametrize(("dtype", "declared", "bits"), [(torch.float32, "bfloat16", 32), (torch.bfloat16, None, 16)])
def test_the_job_states_the_bits_of_the_real_weights(
    tmp_path: Path, dtype: torch.dtype, declared: str | None, bits: int
) -> None:
    first = quote(tiny_base(tmp_path, dtype=dtype, declared=declared))
    assert first.spec.model.base_bits != bits == with_base_model(first).spec.model.base_bits


def test_tune_pays_nothing_if_the_real_weights_change_the_terms(understated: Path) -> None:
    with pytest.raises(ConfigError, match="other terms than this quote has, so nothing was paid"):
        Client().tune(quote(understated, local=True))


def test_the_command_asks_again_for_other_terms(
    understated: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    write_rows(Path("rows.jsonl"), chat_rows(400))
    result = CliRunner().invoke(cli, ["tune", str(understated), "rows.jsonl"], input="y\nn\n")
    assert result.exit_code == 0, result.output
    before, between, after = result.output.split("Start?")
    assert "have 32 bits" not in before and "have 32 bits" in between and "nothing was paid" in after
