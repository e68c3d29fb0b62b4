"""Models of the hub. The hub's own client runs against a stand-in that serves a folder."""

import hashlib
import json
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import httpx2
import huggingface_hub
import pytest
import torch
from huggingface_hub.utils._http import default_client_factory
from safetensors.torch import load_file, save_file

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.base_model import (
    missing_disk_bytes,
    read_stored_rows,
    require_base_model,
    resolve_model,
)
from sentinel_market.engine.models.folder import MAX_SMALL_FILE_BYTES, describe_folder
from sentinel_market.engine.models.hub import HubUnreachableError, hub_restriction, is_served_without_token, stream_file
from sentinel_market.engine.models.quantization import quantize_nf4
from sentinel_market.engine.models.store import (
    add_base_model,
    list_downloaded_models,
    load_stored_tensor,
    store_folder,
    tensor_path,
)
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.node.machine.policy import JobPolicy, ModelPolicy
from sentinel_market.node.process import rank
from sentinel_market.submitter.quoting.audience import _is_public_dataset
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.output.folder import find_base
from sentinel_market.train.planning.prepare import with_base_digest
from sentinel_market.utils.errors import ConfigError, JobUnavailableError, ProcessFailedError
from sentinel_market.utils.isolation import run_isolated
from testbed.hub import COMMIT as SERVED_COMMIT
from testbed.hub import serve_hub
from testbed.workloads import store_weights
from tests.support.quantized import write_wide_model
from tests.unit.engine.models import folder_edits
from tests.unit.protocol.support import make_spec

NAME, COMMIT = "some/model", "c" * 40
OWNER, STRANGER = "0x" + "aA" * 20, "0x" + "b" * 40
POLICY = JobPolicy(private_submitters=(OWNER.lower(),))


@dataclass
class Hub:
    """``downloads`` lists the files that were requested up to their end. ``deliver`` sends the body of such a file."""

    folder: Path
    info: dict[str, object] = field(default_factory=dict)
    downloads: list[str] = field(default_factory=list)
    online: bool = True
    needs_token: bool = False
    deliver: Callable[[str, bytes], Iterator[bytes]] = field(default=lambda _, content: iter([content]))

    def answer(self, request: httpx2.Request) -> httpx2.Response:
        path = request.url.path
        if not self.online:
            raise httpx2.ConnectError("The hub is offline.")
        if "/tree/" in path:
            return httpx2.Response(200, json=[self.describe(file) for file in self.folder.rglob("*") if file.is_file()])
        if path.startswith("/api/"):
            return httpx2.Response(200, json={"id": NAME, "sha": COMMIT, **self.info})
        if self.needs_token and "authorization" not in request.headers:
            return httpx2.Response(401, headers={"x-error-code": "GatedRepo"})
        name = path.partition(f"/{COMMIT}/")[2]
        content = (self.folder / name).read_bytes()
        if "range" not in request.headers:
            if request.method == "GET":
                self.downloads.append(name)
            headers = {"x-repo-commit": COMMIT, "etag": hashlib.sha256(content).hexdigest()}
            return httpx2.Response(200, content=content, headers=headers)
        first, last = map(int, request.headers["range"].removeprefix("bytes=").split("-"))
        if last + 1 < len(content):
            return httpx2.Response(206, content=content[first : last + 1])
        self.downloads.append(name)
        return httpx2.Response(206, content=self.deliver(name, content[first:]))

    def describe(self, file: Path) -> dict[str, object]:
        size = file.stat().st_size
        lfs = {"oid": hashlib.sha256(file.read_bytes()).hexdigest(), "size": size, "pointerSize": 130}
        return {"type": "file", "path": str(file.relative_to(self.folder)), "size": size, "oid": "0" * 40, "lfs": lfs}

    def downloaded_weights(self) -> list[str]:
        return sorted(name for name in self.downloads if name.endswith(".safetensors"))


@pytest.fixture
def hub(folders, tmp_path, monkeypatch):
    stand_in = Hub(folder_edits.copy_model(folders["llama-3.2"], tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    huggingface_hub.set_client_factory(lambda: httpx2.Client(transport=httpx2.MockTransport(stand_in.answer)))
    yield stand_in
    huggingface_hub.set_client_factory(default_client_factory)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edits", "files"), [([], [folder_edits.MODEL]), ([folder_edits.SHARDS], [folder_edits.A, folder_edits.B])]
)
def test_only_the_files_of_from_pretrained_are_downloaded_and_not_by_the_submitter(hub, tmp_path, edits, files):
    for edit in (folder_edits.other_weights("model_old.safetensors"), *edits):
        edit(hub.folder)
    quote = folder_edits.quote_for(NAME, tmp_path)
    model = with_base_digest(quote.spec, quote.run.source).model
    find_base(model)
    assert hub.downloaded_weights() == []
    assert {file.name: file.digest for file in model.files} == {
        name: hashlib.sha256((hub.folder / name).read_bytes()).hexdigest() for name in files
    }
    require_base_model(model)
    folder_edits.assert_same_logits(quote, hub.folder)
    assert hub.downloaded_weights() == files


@pytest.mark.parametrize(
    ("edits", "sentence"),
    [
        ([folder_edits.move(folder_edits.MODEL, "pytorch_model.bin")], "save_pretrained"),
        ([folder_edits.remove(folder_edits.MODEL)], "name a model with weights"),
        ([folder_edits.SHARDS, folder_edits.remove(folder_edits.A)], "is missing on the hub"),
        ([folder_edits.write(folder_edits.MODEL, folder_edits.LFS_POINTER)], "are damaged"),
        ([folder_edits.cast(torch.int8)], "quantized"),
        ([folder_edits.set_json(num_hidden_layers=5)], "have no model.layers.4"),
        (folder_edits.AS_ADAPTER, "holds an adapter"),
        ([folder_edits.add_tensor(folder_edits.HEAD, torch.ones(272, 32))], "their values differ"),
        ([folder_edits.truncate(folder_edits.MODEL, 40 << 20)], "far more than its config.json"),
    ],
)
def test_the_quote_refuses_from_the_file_list_and_the_headers(hub, tmp_path, edits, sentence):
    for edit in edits:
        edit(hub.folder)
    with pytest.raises(ConfigError, match=sentence):
        folder_edits.quote_for(NAME, tmp_path)
    assert hub.downloaded_weights() == []


def test_a_stored_model_needs_no_hub(hub):
    model = store_weights(resolve())
    hub.online = False
    assert store_weights(resolve()) == model


def test_a_cache_without_a_list_of_files_needs_no_hub(hub, tmp_path, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: None)  # The hub's client tries again for a long time.
    model = resolve()
    # The hub's client also keeps the lists in memory, by their paths.
    copy = shutil.copytree(tmp_path / "hub", tmp_path / "copy", symlinks=True, ignore=shutil.ignore_patterns("trees"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(copy))
    hub.online = False
    assert resolve() == model


def test_weights_that_the_user_has_downloaded_serve_only_named_submitters(hub, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: None)  # The hub's client tries again for a long time.
    model = resolve()
    huggingface_hub.snapshot_download(NAME)
    shutil.rmtree(store_folder().parent)
    hub.downloads.clear()
    hub.online = False
    assert store_weights(resolve()) == model
    with pytest.raises(HubUnreachableError):
        require_base_model(model, public_only=True)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (httpx2.ConnectError("refused"), "no connection"),
        (OverflowError("timeout doesn't fit into C timeval"), "timeout doesn't fit into C timeval"),
        (httpx2.TooManyRedirects("too many redirects"), "too many redirects"),
        (httpx2.UnsupportedProtocol("the URL lacks a scheme"), "the URL lacks a scheme"),
        (
            httpx2.LocalProtocolError("Illegal header value b'Bearer secret'"),
            "a header is invalid, such as .* HF_TOKEN",
        ),
        (None, "it answers with status 500"),
    ],
)
def test_a_failed_download_gives_its_true_reason(hub, monkeypatch, error, reason):
    def answer(_):
        if error:
            raise error
        return httpx2.Response(500)

    monkeypatch.setattr("time.sleep", lambda _: None)  # The hub's client tries again for a long time.
    huggingface_hub.set_client_factory(lambda: httpx2.Client(transport=httpx2.MockTransport(answer)))
    with pytest.raises(HubUnreachableError, match=rf"\({reason}\)"):
        resolve()


def test_every_request_waits_for_the_time_that_a_rate_limit_names(hub, monkeypatch):
    pauses, limited, tokens = [], [], []

    def answer(request):
        """Refuse each new request until somebody has slept."""
        asked = (request.method, request.url, request.headers.get("range"))
        tokens.append(request.headers.get("authorization"))
        if asked not in limited:
            limited.append(asked)
        if len(pauses) < len(limited):
            return httpx2.Response(429, headers={"RateLimit": '"resolvers";r=0;t=200'})
        return hub.answer(request)

    monkeypatch.setenv("HF_TOKEN", "secret")
    monkeypatch.setattr("time.sleep", pauses.append)
    huggingface_hub.set_client_factory(lambda: httpx2.Client(transport=httpx2.MockTransport(answer)))
    monkeypatch.setattr(huggingface_hub, "snapshot_download", partial(huggingface_hub.snapshot_download, max_workers=1))
    model = resolve()
    (file,) = model.files
    hub.info = {"gated": "manual"}
    limited[:] = [None] * len(limited)
    assert hub_restriction(model) == "gated"

    hub.info = {}
    tokens.clear()
    assert is_served_without_token(model)
    assert _is_public_dataset(NAME)
    assert b"".join(stream_file(model, file, anonymous=True)) == (hub.folder / file.name).read_bytes()
    assert set(tokens) == {None}
    assert set(pauses) == {201}


def test_a_rate_limit_that_never_ends_is_named(hub, monkeypatch):
    model = resolve()
    monkeypatch.setattr("time.sleep", lambda _: None)
    huggingface_hub.set_client_factory(
        lambda: httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(429)))
    )
    for request in (lambda: is_served_without_token(model), lambda: list(stream_file(model, model.files[0]))):
        with pytest.raises(HubUnreachableError, match="429"):
            request()


def test_a_download_works_with_a_timeout_of_years(folders, tmp_path):
    with serve_hub(folders["llama-3.2"], lambda *_: None) as url:
        options = {"endpoint": url, "cache_dir": tmp_path, "revision": SERVED_COMMIT, "etag_timeout": 1.5e9}
        path = huggingface_hub.hf_hub_download(NAME, "config.json", **options)
    assert Path(path).read_bytes() == (folders["llama-3.2"] / "config.json").read_bytes()


def test_a_hub_that_does_not_answer_is_told_apart(hub):
    hub.online = False
    with pytest.raises(HubUnreachableError, match="some/model cannot be downloaded from the model hub"):
        resolve_model(ModelSection(name=NAME, seq_len=16))


@pytest.mark.slow
@pytest.mark.parametrize(("info", "word"), [({"gated": "manual"}, "gated"), ({"private": True}, "private")])
def test_the_quote_warns_that_workers_need_access(hub, tmp_path, info, word):
    assert "HF_TOKEN" not in str(folder_edits.quote_for(NAME, tmp_path))
    hub.info = info
    text = " ".join(str(folder_edits.quote_for(NAME, tmp_path)).split())
    assert f"is {word}" in text
    assert "HF_TOKEN" in text


def test_named_chat_templates_are_downloaded(hub):
    (hub.folder / "additional_chat_templates").mkdir()
    (hub.folder / "additional_chat_templates" / "tool_use.jinja").write_text("tools")
    _, snapshot = resolve_model(ModelSection(name=NAME, seq_len=16))
    assert load_tokenizer(snapshot).chat_template["tool_use"] == "tools"


@pytest.mark.parametrize("name", ["tokenizer.json", "config.json", "additional_chat_templates/tool_use.jinja"])
def test_nothing_is_downloaded_if_the_hub_lists_a_huge_small_file(hub, monkeypatch, caplog, name):
    (hub.folder / "additional_chat_templates").mkdir()
    (hub.folder / "additional_chat_templates" / "tool_use.jinja").write_text("tools")
    describe = hub.describe
    huge = {"size": MAX_SMALL_FILE_BYTES + 1}
    monkeypatch.setattr(hub, "describe", lambda file: describe(file) | (huge if file == hub.folder / name else {}))
    with pytest.raises(ConfigError, match=f"{name} of {NAME} has more than"):
        resolve()
    assert hub.downloads == []
    assert "No files matched" not in caplog.text


def resolve() -> ModelSection:
    return resolve_model(ModelSection(name=NAME, seq_len=8))[0]


def strangers_model(tmp_path: Path) -> ModelSection:
    """Return the model of a posted job, and forget all about it, as on a worker's machine."""
    model = resolve()
    shutil.rmtree(store_folder().parent)
    shutil.rmtree(tmp_path / "hub")
    return model


def load_for(submitter: str, model: ModelSection) -> None:
    """Do what a job's child process does before it builds a model."""
    spec, policy = replace(make_spec(), model=model), POLICY.for_models(submitter)
    rank.admit_job(spec, policy, "worker", 1)
    rank.fetch_base_model(spec, None, policy)


def fetch_stage(model: ModelSection, stage: int | None, max_bytes: int = 10**9) -> None:
    """Get a stage of a stranger's job with two stages."""
    spec = make_spec()
    spec = replace(spec, model=model, parallelism=replace(spec.parallelism, stages=2))
    rank.fetch_base_model(spec, stage, ModelPolicy(public_only=True, max_disk_bytes=max_bytes))


def test_a_download_passes_the_bandwidth_limit(hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model, sizes = strangers_model(tmp_path), []
    monkeypatch.setattr(
        "sentinel_market.utils.throttle.Throttle.wait",
        lambda throttle, size: sizes.append((throttle._bits_per_second, size)),
    )
    rank.fetch_base_model(replace(make_spec(), model=model), None, JobPolicy(max_bandwidth=7).for_models("stranger"))
    assert sum(size for limit, size in sizes if limit == 7) == sum(file.size for file in model.files)


def stored_names() -> set[str]:
    return {path.name.removesuffix(".safetensors") for path in store_folder().glob("*/*.safetensors")}


@pytest.fixture
def shards(hub) -> dict[str, dict[str, torch.Tensor]]:
    """Three shards, of which the middle one has layers 1 and 2, and so serves both of two stages."""
    tensors = load_file(hub.folder / folder_edits.MODEL)
    files: dict[str, dict[str, torch.Tensor]] = {"a.safetensors": {}, "b.safetensors": {}, "c.safetensors": {}}
    for name, tensor in tensors.items():
        layer = int(name.split(".")[2]) if ".layers." in name else 3 * (name == folder_edits.NORM)
        files[f"{'abbc'[layer]}.safetensors"][name] = tensor
    for file, content in files.items():
        save_file(content, hub.folder / file)
    weight_map = {name: file for file, content in files.items() for name in content}
    (hub.folder / folder_edits.INDEX).write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))
    (hub.folder / folder_edits.MODEL).unlink()
    return files


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "files", "parts"),
    [(0, "ab", ("embed", "layers.0", "layers.1")), (1, "abc", ("embed", "layers.2", "layers.3", "model.norm"))],
)
def test_a_stage_downloads_only_its_files_and_keeps_only_its_tensors(hub, shards, tmp_path, stage, files, parts):
    model = strangers_model(tmp_path)
    needed = missing_disk_bytes(model, stage, 2)
    fetch_stage(model, stage)
    fetch_stage(model, stage)
    assert hub.downloaded_weights() == [f"{letter}.safetensors" for letter in files]  # The head is the embedding.
    own = {name: value for file in shards.values() for name, value in file.items() if any(p in name for p in parts)}
    assert stored_names() == set(own)
    assert all(torch.equal(load_stored_tensor(model, name), value) for name, value in own.items())
    assert sum(path.stat().st_size for path in (tmp_path / "cache").rglob("*.safetensors")) == needed
    assert not list((tmp_path / "hub").rglob("*.safetensors"))
    StageModel(model, stage, 2)


def test_a_tensor_that_another_stages_file_repeats_is_refused_by_every_stage(hub, shards, tmp_path):
    model = strangers_model(tmp_path)
    name, tensor = next(iter(shards["a.safetensors"].items()))
    save_file(shards["c.safetensors"] | {name: -tensor}, hub.folder / "c.safetensors")
    catalog = describe_folder(hub.folder, NAME)
    for stage in (0, 1, None):
        with pytest.raises(ConfigError, match="and again in"):
            fetch_stage(replace(model, files=catalog.files, digest=catalog.digest), stage)
    assert hub.downloaded_weights() == []


def test_a_job_cannot_name_other_files_for_a_stored_model(hub, shards):
    """A machine that has the model would train, while a judge would download these files."""
    model = store_weights(resolve())
    with pytest.raises(ConfigError, match=model.digest[:16]):
        require_base_model(replace(model, files=model.files[:2]), 0, 2)


def test_a_hub_cannot_show_one_machine_other_headers(hub, shards, tmp_path):
    model = strangers_model(tmp_path)
    path = hub.folder / "a.safetensors"
    honest = path.read_bytes()
    path.write_bytes(honest.replace(b"k_proj", b"?_proj").replace(b"v_proj", b"k_proj").replace(b"?_proj", b"v_proj"))
    with pytest.raises(ConfigError, match=model.digest[:16]):
        fetch_stage(model, 0)

    catalog = describe_folder(hub.folder, NAME)  # A submitter signs these headers, with the honest file's digest.
    forged = replace(catalog, files=model.files)
    hub.deliver = lambda *_: iter([honest])
    with pytest.raises(ConfigError, match=model.files[0].digest[:16]):
        fetch_stage(replace(model, digest=forged.digest), 0)
    assert stored_names() == set()


def test_nothing_of_a_file_is_kept_if_its_last_byte_is_wrong(hub, tmp_path):
    model = strangers_model(tmp_path)
    hub.deliver = lambda _, content: iter([content[:-1], bytes([content[-1] ^ 1])])
    with pytest.raises(ConfigError, match=model.files[0].digest[:16]):
        fetch_stage(model, 0)
    assert not list(store_folder().rglob("*.safetensors"))


def test_a_download_is_resumed_and_ends_at_the_stated_size(hub, tmp_path):
    def break_and_never_end(_: str, content: bytes) -> Iterator[bytes]:
        yield content[:50_001]
        if len(content) > 50_001:
            raise httpx2.ReadError("The connection broke.")
        while True:
            yield bytes(1000)

    model = strangers_model(tmp_path)
    hub.deliver = break_and_never_end
    fetch_stage(model, None)
    assert len(hub.downloaded_weights()) > 1
    assert missing_disk_bytes(model) == 0


def fetch_until_killed(folder: Path, model: ModelSection) -> None:
    def die_in_second_file(name: str, content: bytes) -> Iterator[bytes]:
        yield content[:-100]
        if name == "b.safetensors":
            os.kill(os.getpid(), signal.SIGKILL)
        yield content[-100:]

    hub = Hub(folder, deliver=die_in_second_file)
    huggingface_hub.constants.HF_HUB_CACHE = str(folder.with_name("hub"))
    huggingface_hub.set_client_factory(lambda: httpx2.Client(transport=httpx2.MockTransport(hub.answer)))
    fetch_stage(model, None)


def test_a_killed_download_loses_only_its_current_file(hub, shards, tmp_path):
    model = strangers_model(tmp_path)
    with pytest.raises(ProcessFailedError, match="was killed"):
        run_isolated(fetch_until_killed, hub.folder, model, timeout=120)
    assert stored_names() == set(shards["a.safetensors"])

    fetch_stage(model, None)
    assert hub.downloaded_weights() == ["b.safetensors", "c.safetensors"]
    assert len(list(store_folder().rglob("*.safetensors"))) == sum(map(len, shards.values()))


def test_only_the_file_of_a_damaged_tensor_is_downloaded_again(hub, shards):
    model = store_weights(resolve())
    path = tensor_path(model.digest, folder_edits.NORM)
    path.write_bytes(path.read_bytes()[:-4] + bytes(4))
    hub.downloads.clear()
    require_base_model(model)
    assert hub.downloaded_weights() == ["c.safetensors"]
    assert torch.equal(load_stored_tensor(model, folder_edits.NORM), shards["c.safetensors"][folder_edits.NORM])


@pytest.mark.slow
@pytest.mark.parametrize("is_added", [False, True])
def test_nf4_replaces_a_downloaded_matrix_and_not_an_added_one(hub, is_added):
    write_wide_model(hub.folder, dtype=torch.bfloat16)
    if is_added:
        add_base_model(hub.folder)
    model = replace(resolve(), quantization="nf4")
    needed = missing_disk_bytes(model)
    for _ in range(2):
        require_base_model(model)
    name = "model.layers.0.mlp.up_proj.weight"
    codes, _ = quantize_nf4(load_file(hub.folder / folder_edits.MODEL)[name])
    assert torch.equal(load_stored_tensor(model, f"{name}@nf4"), codes)
    assert (name in stored_names()) == is_added
    assert len(hub.downloaded_weights()) == (not is_added)
    assert missing_disk_bytes(model) == 0
    if not is_added:
        assert needed == sum(tensor_path(model.digest, stored).stat().st_size for stored in stored_names())


def test_rows_are_read_without_a_download(hub):
    expected = load_file(hub.folder / folder_edits.MODEL)[folder_edits.EMBEDDING][[7, 2]]
    for model in (resolve(), resolve_model(ModelSection(name=str(hub.folder)))[0]):
        assert torch.equal(read_stored_rows(model, folder_edits.EMBEDDING, [7, 2]), expected)
    assert hub.downloaded_weights() == []


@pytest.mark.slow
def test_anybody_may_use_a_public_model_with_the_hubs_settings(hub, tmp_path):
    model = strangers_model(tmp_path)
    hub.downloads.clear()
    POLICY.require_model_access(model, STRANGER)
    assert hub.downloads == []
    settings = json.loads(model.architecture) | {"rms_norm_eps": 1e-3}
    with pytest.raises(ConfigError, match="other settings"):
        load_for(STRANGER, replace(model, architecture=json.dumps(settings, sort_keys=True)))
    with pytest.raises(ConfigError, match=STRANGER):
        POLICY.require_model_access(replace(model, revision="main"), STRANGER)

    load_for(STRANGER, model)
    hub.online = False
    load_for(STRANGER, model)
    assert hub.downloaded_weights() == [folder_edits.MODEL]
    assert [base.digest for base in list_downloaded_models()] == [model.digest]


def test_a_strangers_huge_configuration_is_not_downloaded(hub, tmp_path):
    model = strangers_model(tmp_path)
    folder_edits.truncate(folder_edits.CONFIG, 2 << 20)(hub.folder)
    hub.downloads.clear()
    with pytest.raises(ConfigError, match="1 MiB"):
        load_for(STRANGER, model)
    assert hub.downloads == []


def test_a_gated_model_serves_only_named_submitters_even_from_the_cache(hub, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    hub.needs_token = True
    model = store_weights(resolve())
    POLICY.require_model_access(model, OWNER)
    load_for(OWNER, model)
    with pytest.raises(ConfigError, match=STRANGER):
        POLICY.require_model_access(model, STRANGER)
    with pytest.raises(ConfigError, match="not public"):
        load_for(STRANGER, model)
    with pytest.raises(ConfigError):
        require_base_model(model, public_only=True)
    hub.online = False
    with pytest.raises(HubUnreachableError):
        load_for(STRANGER, model)


@pytest.mark.slow
def test_the_name_of_a_public_model_does_not_unlock_private_digests(hub, shards):
    private = store_weights(resolve_model(ModelSection(name=str(hub.folder), seq_len=8))[0])
    with pytest.raises(ConfigError, match="not public"):
        load_for(STRANGER, private)

    disguised = replace(private, name=NAME, revision=COMMIT, files=describe_folder(hub.folder, NAME).files)
    # The public model has the same headers, and differs only in the values of its last shard.
    save_file({name: -tensor for name, tensor in shards["c.safetensors"].items()}, hub.folder / "c.safetensors")
    fetch_stage(disguised, 0)
    for stage in (1, 1, None):
        with pytest.raises(ConfigError, match=disguised.files[2].digest[:16]):
            fetch_stage(disguised, stage)
    load_for(OWNER, private)


def test_the_owners_copy_of_a_public_model_is_never_deleted_to_make_room(hub):
    model = resolve()
    assert add_base_model(hub.folder) == model.digest
    load_for(STRANGER, model)
    assert hub.downloaded_weights() == [folder_edits.MODEL]
    assert list_downloaded_models() == []


@pytest.mark.slow
def test_old_downloads_are_deleted_when_the_disk_is_short(hub, shards, folders, tmp_path, monkeypatch):
    model = strangers_model(tmp_path)
    fetch_stage(model, 0, max_bytes=10**9)
    second = missing_disk_bytes(model, 1, 2)
    add_base_model(folders["gpt-2"])  # This process now uses another model.

    def disk_usage(_path):
        return SimpleNamespace(free=second - 1 if list_downloaded_models() else 10**9)

    monkeypatch.setattr("shutil.disk_usage", disk_usage)
    fetch_stage(model, 1, max_bytes=10**9)
    assert missing_disk_bytes(model, 1, 2) == 0 < missing_disk_bytes(model, 0, 2)


@pytest.mark.slow
def test_the_disk_limit_counts_the_stage_and_spares_what_is_in_use(hub, shards, folders, tmp_path):
    model = strangers_model(tmp_path)
    first, second, whole = (missing_disk_bytes(model, stage, 2) for stage in (0, 1, None))
    with pytest.raises(ConfigError, match="--max-disk-gb is"):
        fetch_stage(model, 0, max_bytes=first - 1)
    fetch_stage(model, 0, max_bytes=first)
    with pytest.raises(JobUnavailableError):
        fetch_stage(model, 1, max_bytes=whole - 1)

    add_base_model(folders["gpt-2"])  # This process now uses another model.
    fetch_stage(model, 1, max_bytes=whole - 1)
    assert sum(path.stat().st_size for path in (store_folder() / model.digest).glob("*.safetensors")) == second
