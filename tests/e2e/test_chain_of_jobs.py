"""Jobs on a network that start from the adapter of an earlier job, or of `peft`."""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.submitter import Client
from sentinel_market.submitter.results.download import download_checkpoint
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.weights import ADAPTER_FILE, read_tensors, trained_tensors
from testbed.models import write_model, write_peft_adapter
from testbed.network import PASSWORD, LabNetwork
from tests.e2e.test_tune import sentinel
from tests.support.checkpoints import decode_checkpoints
from tests.unit.submitter.support import chat_rows, write_rows

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def on_a_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))
    write_rows(tmp_path / "chats.jsonl", chat_rows(60))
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


def test_a_job_starts_from_the_adapter_of_a_job_or_of_peft() -> None:
    train("tune base chats.jsonl --allow-workers any --lora-rank 4 --out first")

    second = train("tune base chats.jsonl --allow-workers any --adapter 1 --learning-rate 0.003 --out second")
    assert_started_from(2, "first")

    continued = train("job continue 2")
    assert continued["validation"][0]["loss"] == pytest.approx(second["validation"][-1]["loss"], abs=1e-4)

    write_peft_adapter(Path("plain"), Path("base"))
    plain = train("tune base chats.jsonl --allow-workers any --adapter plain")
    assert plain["validation"][-1]["loss"] < plain["validation"][0]["loss"]
    assert_started_from(4, "plain")
