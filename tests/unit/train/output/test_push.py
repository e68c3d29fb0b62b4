"""`sentinel model push`. The hub's own client runs against a stand-in that keeps one repository in memory."""

import base64
import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import httpx2
import huggingface_hub
import pytest
import torch
from click.testing import CliRunner, Result
from huggingface_hub import constants
from huggingface_hub.utils._http import default_client_factory
from transformers import AutoModelForCausalLM

from sentinel_market.cli.main import cli
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.weights import ADAPTER_CONFIG_FILE, ADAPTER_FILE
from tests.unit.train.output.test_folder import SampleResult, forge_record, make_result

NAME, TOKEN, COMMIT = "sam/tuned", "hf_stand_in", "c" * 40


@dataclass
class Hub:
    files: dict[str, bytes] = field(default_factory=dict)
    settings: dict[str, Any] = field(default_factory=dict)

    def answer(self, request: httpx2.Request) -> httpx2.Response:
        path, url = request.url.path, f"{constants.ENDPOINT}/{NAME}"
        if request.headers.get("authorization") != f"Bearer {TOKEN}":
            return httpx2.Response(401)
        if path == "/api/repos/create":
            status = 409 if self.settings else 200
            self.settings = self.settings or json.loads(request.content)
            return httpx2.Response(status, json={"url": url})
        if path == f"/api/models/{NAME}":
            return httpx2.Response(200, json={"id": NAME, "private": self.settings["visibility"] == "private"})
        if path == "/api/validate-yaml":
            return httpx2.Response(200, json={})
        if path == f"/api/models/{NAME}/tree/main":
            tree = [{"type": "file", "path": name, "size": 1, "oid": COMMIT} for name in self.files]
            return httpx2.Response(200, json=tree)
        if path == f"/api/models/{NAME}/preupload/main":
            mode = {"uploadMode": "regular", "shouldIgnore": False}
            return httpx2.Response(200, json={"files": [file | mode for file in json.loads(request.content)["files"]]})
        assert path == f"/api/models/{NAME}/commit/main"
        for line in map(json.loads, request.read().splitlines()):
            if line["key"] == "file":
                self.files[line["value"]["path"]] = base64.b64decode(line["value"]["content"])
            elif line["key"] == "deletedFile":
                del self.files[line["value"]["path"]]
        return httpx2.Response(200, json={"commitUrl": f"{url}/commit/{COMMIT}", "commitOid": COMMIT})


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    stand_in = Hub()
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)  # Its uploads bypass the client's transport.
    huggingface_hub.set_client_factory(lambda: httpx2.Client(transport=httpx2.MockTransport(stand_in.answer)))
    yield stand_in
    huggingface_hub.set_client_factory(default_client_factory)


@pytest.fixture(scope="module")
def merged(tmp_path_factory: pytest.TempPathFactory) -> SampleResult:
    return make_result(tmp_path_factory.mktemp("merged"), "llama-3.2", "lora", True)


def push(folder: Path, *flags: str) -> Result:
    return CliRunner().invoke(cli, ["model", "push", str(folder), NAME, *flags])


def test_the_model_loads_from_what_is_uploaded_and_nothing_private_is(
    hub: Hub, merged: SampleResult, tmp_path: Path
) -> None:
    folder = shutil.copytree(merged.folder, tmp_path / "result")
    (folder / "samples.jsonl").write_text(str(merged.folder.parent))
    hub.files = {ADAPTER_CONFIG_FILE: b"{}", "additional_chat_templates/old.jinja": b"", "LICENSE": b"stays"}

    result = push(folder)

    assert result.exit_code == 0, result.output
    assert hub.settings["visibility"] == "private"
    assert {"README.md", "tokenizer.json", "chat_template.jinja", "LICENSE"} <= hub.files.keys()
    for name, content in hub.files.items():
        assert "/" not in name
        assert str(merged.folder.parent).encode() not in content
        (tmp_path / name).write_bytes(content)
    tokens = torch.arange(16)[None]
    logits = AutoModelForCausalLM.from_pretrained(tmp_path)(tokens).logits
    torch.testing.assert_close(logits, merged.logits(tokens), atol=1e-4, rtol=1e-4)


def test_an_adapter_needs_a_base_on_the_hub(hub: Hub, merged: SampleResult, tmp_path: Path) -> None:
    merged.write(tmp_path)
    assert "model merge" in push(tmp_path).output
    assert not hub.settings

    spec = read_record(tmp_path).spec
    forge_record(tmp_path, spec=replace(spec, model=replace(spec.model, name="some/base", revision=COMMIT)))
    assert push(tmp_path, "--public").exit_code == 0
    assert hub.settings["visibility"] == "public"
    assert hub.files[ADAPTER_FILE] == (tmp_path / ADAPTER_FILE).read_bytes()


def test_an_export_joins_the_weights_but_not_through_a_link(hub: Hub, tmp_path: Path) -> None:
    hub.files = {ADAPTER_FILE: b"stays"}
    (folder := tmp_path / "export").mkdir()
    for path in (folder / "model.gguf", folder / "Modelfile", tmp_path / "secret"):
        path.write_text(path.name)
    assert push(folder).exit_code == 0
    (folder / "Modelfile").unlink()
    (folder / "Modelfile").symlink_to(tmp_path / "secret")
    assert push(folder).exit_code != 0
    assert hub.files == {ADAPTER_FILE: b"stays", "model.gguf": b"model.gguf", "Modelfile": b"Modelfile"}


def test_a_wrong_token_is_explained(hub: Hub, merged: SampleResult, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_other")
    assert "HF_TOKEN" in push(merged.folder).output
    assert not hub.files


def test_a_public_repository_needs_the_flag(hub: Hub, merged: SampleResult) -> None:
    hub.settings = {"visibility": "public"}
    assert "--public" in push(merged.folder).output
    assert not hub.files
