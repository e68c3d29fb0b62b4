"""A whole post-training on a network, in which each job starts from the adapter of the one before."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.submitter import Client
from sentinel_market.submitter.download import download_checkpoint
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.blobs import decode_checkpoints
from sentinel_market.train.output.weights import ADAPTER_FILE, read_tensors, trained_tensors
from testbed.models import write_model, write_peft_adapter
from testbed.network import PASSWORD, LabNetwork
from tests.e2e.test_tune import sentinel
from tests.unit.submitter.support import chat_rows, write_rows
from tests.unit.submitter.test_dpo_quote import ROWS as PAIRS

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def on_a_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))
    write_rows(tmp_path / "chats.jsonl", chat_rows(60))
    write_rows(tmp_path / "pairs.jsonl", PAIRS)
    with LabNetwork(tmp_path / "network") as network:
        monkeypatch.setenv("SENTINEL_HOME", str(network.submitter_settings.home))
        monkeypatch.setenv("SENTINEL_NETWORK", str(network.submitter_settings.network_file))
        monkeypatch.setenv("SENTINEL_PASSWORD", PASSWORD)
        network.start_verifiers()
        network.start_worker("worker")
        network.wait_until_listed()
        yield


def train(command: str) -> Any:
    return json.loads(sentinel(*shlex.split(f"{command} --steps 4 --audit all --keep-history --yes --json")))


def assert_started_from(job: int, adapter: str) -> None:
    """The checkpoint from which the job started has exactly the tensors in the folder `adapter`."""
    with Client() as client:
        history = client.job(job).history()
        spec = history.spec
        *blobs, _ = download_checkpoint(history, record=0)
    weights = [checkpoint.weights for checkpoint in decode_checkpoints(spec.model, blobs)]
    expected = read_tensors(Path(adapter), ADAPTER_FILE)
    torch.testing.assert_close(trained_tensors(spec.model, weights), expected, atol=0, rtol=0)


def test_sft_then_dpo_then_grpo_and_an_adapter_of_peft() -> None:
    train("tune base chats.jsonl --lora-rank 4 --out sft")

    dpo = train("tune base pairs.jsonl --objective dpo --adapter 1 --learning-rate 0.003 --out dpo")
    assert_started_from(2, "sft")
    first, *_, last = (point["loss"] for point in dpo["validation"])
    assert last < first == pytest.approx(math.log(2), abs=1e-4)

    grpo = train("tune base chats.jsonl --objective grpo --reward length --max-tokens 4 --adapter 2")
    assert grpo["steps"] == 4
    assert_started_from(3, "dpo")

    continued = train("job continue 2")  # Its reference is still the adapter of SFT.
    assert continued["validation"][0]["loss"] == pytest.approx(last, abs=1e-4)

    write_peft_adapter(Path("plain"), Path("base"))
    plain = train("tune base chats.jsonl --adapter plain")
    assert plain["validation"][-1]["loss"] < plain["validation"][0]["loss"]
    assert_started_from(5, "plain")
