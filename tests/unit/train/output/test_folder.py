"""A result loads without this package, answers as our stages do, and shows every change."""

import json
import shutil
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file, save_file

from sentinel_market.cli.main import cli
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.spec import ModelSection, StartSection
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.optimizer import with_moments
from sentinel_market.train.output import export, weights
from sentinel_market.train.output.blobs import BLOBS_FOLDER, read_checkpoint_blobs, write_blob
from sentinel_market.train.output.folder import add_evaluation, find_base, staging_folder, write_model, write_tokenizer
from sentinel_market.train.output.merge import merge_result
from sentinel_market.train.output.record import (
    RECORD_FILE,
    RunRecord,
    RunSources,
    digest_file,
    list_result_files,
    read_record,
)
from sentinel_market.train.output.verify import find_changes
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError
from testbed import models
from testbed.models import ALL_CONFIGS, CONFIGS, IMAGE_ENCODERS, load_test_model, make_job_spec
from testbed.pipeline import padding_mask
from tests.support.quantized import make_quantized_model
from tests.support.results import without_card

pytestmark = pytest.mark.slow

KINDS = {
    "adapter": ("llama-3.2", "lora", False),
    "merged": ("qwen2.5", "lora", True),
    "full": ("llama-3.2", "full", False),
    "gemma": ("gemma-3", "lora", True),
    "gpt-2": ("gpt-2", "lora", False),
    "gpt-2-merged": ("gpt-2", "lora", True),
}
STRANGER = """
import gc, os, pathlib, sys
gc.disable()
sys.modules.update(dict.fromkeys(("sentinel_detector", "sentinel_market", "worker", "verifier", "lab", "bitsandbytes")))
import peft, torch
outputs = {}
for folder in sys.argv[2:]:
    os.chdir(folder)
    code = pathlib.Path("README.md").read_text().split("```")[1].removeprefix("python")
    exec(code.replace("max_new_tokens=64", "max_new_tokens=8"))
    models = [model.model]
    if os.path.exists("adapter_config.json"):
        models.append(peft.AutoPeftModelForCausalLM.from_pretrained(folder))
    chat = [{"role": "user", "content": "hi"}]
    answer = model(chat, generation_config=settings, clean_up_tokenization_spaces=False)[0]["generated_text"][-1]
    outputs[folder] = answer["content"], [network(torch.arange(16)[None]).logits.detach() for network in models]
torch.save(outputs, sys.argv[1])
"""


@dataclass
class SampleResult:
    """A result of two stages whose weights are random. No network has made it."""

    folder: Path
    record: RunRecord
    blobs: list[bytes]
    stages: list[StageModel]
    weights: list[torch.Tensor]

    def write(self, folder: Path, *, merge: bool = False, base: Path | None = None) -> None:
        model, base_folder = find_base(self.record.model, base)
        changed = {"merged": merge, "source": replace(self.record.source, model=model.name)}
        with staging_folder(folder) as staging:
            for blob in self.blobs:
                write_blob(staging, blob)
            write_tokenizer(staging, base_folder, chat=True)
            write_model(staging, self.record.model_copy(update=changed), weights.trained_tensors(model, self.weights))

    def logits(self, tokens: torch.Tensor) -> torch.Tensor:
        first, last = self.stages
        return last.compute_logits(last(tokens, first(tokens))).detach()


def answer_all(generator: TextGenerator, prompts: list[list[int]], max_tokens: int) -> list[str]:
    return [completion.answer for completion in generator.generate(prompts, max_tokens)]


def make_result(home: Path, family: str, method: str, merge: bool, *, quantized: str = "") -> SampleResult:
    if quantized:
        model = make_quantized_model(home / "base", family, quantized)
    else:
        model = load_test_model(models.write_model(home / "base", family), method=method)
    model = replace(model, name="base")
    byte_tokenizer().save_pretrained(home / "base")
    stages = [StageModel(model, stage, 2) for stage in range(2)]
    checkpoints = [with_moments(Checkpoint.initial(stage, 0)) for stage in stages]
    for stage, checkpoint in zip(stages, checkpoints, strict=True):
        stage.load_weights(checkpoint.weights.add_(0.03 * torch.randn(stage.size) * ~padding_mask(stage)))
    blobs = [checkpoint.to_bytes() for checkpoint in checkpoints]
    blobs.append(CheckpointManifest(stages=tuple(map(digest_blob, blobs))).to_bytes())
    spec = make_job_spec(model, stages=2).train_spec
    record = RunRecord(
        spec=spec,
        source=RunSources(model=str(home / "base"), chat=True),
        end=spec.checkpoint_after([50], digest_blob(blobs[-1])),
        provenance={"trained by": "a test"},
        last_loss=1.25,
    )
    sample = SampleResult(home / "result", record, blobs, stages, [checkpoint.weights for checkpoint in checkpoints])
    with pytest.MonkeyPatch.context() as patch:
        if family == "gemma-3":
            patch.setattr(weights, "SHARD_BYTES", 50_000)
        sample.write(sample.folder, merge=merge)
    return sample


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, SampleResult]:
    return {kind: make_result(tmp_path_factory.mktemp(kind), *how) for kind, how in KINDS.items()}


@pytest.fixture
def folder(results: dict[str, SampleResult], tmp_path: Path) -> Path:
    return shutil.copytree(results["adapter"].folder, tmp_path / "copy")


def flip(path: Path, *places: int) -> None:
    data = bytearray(path.read_bytes())
    for place in places:
        data[place] ^= 1
    path.write_bytes(data)


def forge_record(folder: Path, **changed: Any) -> None:
    files = {name: digest_file(path) for name, path in list_result_files(folder).items()}
    (folder / RECORD_FILE).write_bytes(read_record(folder).model_copy(update={"files": files, **changed}).to_bytes())


def test_it_loads_without_this_package_as_its_card_says(results: dict[str, SampleResult], tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-c",
        STRANGER,
        str(tmp_path / "out"),
        *(str(sample.folder) for sample in results.values()),
    ]
    subprocess.run(command, check=True)
    outputs = torch.load(tmp_path / "out")
    for kind, sample in results.items():
        answer, logits = outputs[str(sample.folder)]
        assert len(logits) == (2 if kind in ("adapter", "gpt-2") else 1)
        for foreign in logits:
            torch.testing.assert_close(foreign, sample.logits(torch.arange(16)[None]), rtol=0, atol=1e-5)
        generator = TextGenerator.from_result(sample.folder)
        assert answer_all(generator, [generator.prompt("hi")], 8) == [answer.strip()], kind


@pytest.mark.parametrize("kind", ["adapter", "gpt-2"])
def test_a_batch_answers_as_single_prompts_do(results: dict[str, SampleResult], kind: str) -> None:
    after = TextGenerator.from_result(results[kind].folder)
    prompts = [after.prompt(text) for text in ("a", "a much longer question")]
    assert byte_tokenizer().decode(prompts[0]) == "<|user|>a<|end|><|assistant|>"
    answers = answer_all(after, prompts, 8)
    assert answers == [answer_all(after, [prompt], 8)[0] for prompt in prompts]
    spec = results[kind].record.spec
    untrained = make_initial_weights(spec.model, 0, 1, spec.seed)
    before = TextGenerator(spec.model, byte_tokenizer(), untrained, source=after.source)
    assert answers != answer_all(before, prompts, 8)
    with pytest.raises(ConfigError, match="has 128 tokens; give one of 1 to 127"):
        after.generate([[1] * 128], 8)


def test_an_unchanged_result_has_no_changes(results: dict[str, SampleResult]) -> None:
    assert [find_changes(sample.folder) for sample in results.values()] == [[]] * len(results)
    assert (results["gemma"].folder / weights.INDEX_FILE).is_file()
    assert len({path.stat().st_mode for path in list_result_files(results["merged"].folder).values()}) == 1
    card = (results["adapter"].folder / "README.md").read_text()
    assert "| 50 of 600 |" in card
    assert "| 1.2500 |" in card
    assert "| trained by | a test |" in card


def test_a_changed_byte_is_found_in_each_file(folder: Path) -> None:
    for name, path in list_result_files(folder).items():
        flip(path, -1)
        assert find_changes(folder) == [f"{name} was changed"]
        flip(path, -1)


def test_other_changes_of_files_are_named(folder: Path) -> None:
    (folder / "README.md").rename(folder / "run.py")
    (folder / "tokenizer.json").write_text("{}")
    (folder / RECORD_FILE).write_text((folder / RECORD_FILE).read_text().replace("1.25", "0.25"))
    assert find_changes(folder) == [
        "run.json was changed",
        "run.py was added",
        "README.md is missing",
        "tokenizer.json was changed",
    ]


@pytest.mark.parametrize(
    ("kind", "tensor", "sentence"),
    [
        ("adapter", "base_model.model.model.layers.3.mlp.up_proj.lora_A.weight", "lora_A.weight does not follow"),
        ("adapter", "base_model.model.lm_head.weight", "lm_head.weight was added"),
        ("full", "model.layers.0.mlp.up_proj.weight", "up_proj.weight does not follow"),
        ("full", "model.embed_tokens.weight", "embed_tokens.weight does not follow"),
        ("merged", "model.layers.0.mlp.up_proj.weight", "up_proj.weight does not follow"),
    ],
)
def test_a_forged_record_hides_no_weight(
    results: dict[str, SampleResult], tmp_path: Path, kind: str, tensor: str, sentence: str
) -> None:
    folder = shutil.copytree(results[kind].folder, tmp_path / "copy")
    (source,) = results[kind].folder.glob("*.safetensors")
    tensors = load_file(source)
    save_file({**tensors, tensor: tensors.get(tensor, torch.ones(1)) + 1e-6}, folder / source.name)
    forge_record(folder)
    (change,) = find_changes(folder)
    assert sentence in change


def test_a_forged_record_hides_no_setting_or_file(folder: Path) -> None:
    path = folder / weights.ADAPTER_CONFIG_FILE
    weights.write_json(path, {**json.loads(path.read_text()), "use_rslora": True})
    (folder / "config.json").write_text("{}")
    forge_record(folder)
    assert find_changes(folder) == [
        "adapter_config.json: use_rslora is not as the run has it",
        "config.json was added",
    ]


def test_a_forged_record_hides_no_other_optimizer_state(folder: Path, results: dict[str, SampleResult]) -> None:
    flip(folder / BLOBS_FOLDER / digest_blob(results["adapter"].blobs[0]), 1000)
    forge_record(folder)
    assert "is damaged" in find_changes(folder)[0]
    with pytest.raises(ConfigError, match="is damaged"):
        read_checkpoint_blobs(folder, results["adapter"].record.spec, read_record(folder).checkpoint)


def test_a_run_continues_behind_the_replica_that_has_read_furthest(results: dict[str, SampleResult]) -> None:
    sample = results["merged"]
    start = read_record(sample.folder).end
    blobs = read_checkpoint_blobs(sample.folder, sample.record.spec, start.checkpoint)
    assert start == StartSection(checkpoint=digest_blob(blobs[-1]), steps=50, sequences=400)
    assert blobs == sample.blobs
    spec = replace(make_job_spec(sample.record.model, replicas=2), start=start)
    again = spec.checkpoint_after((3, 5), start.checkpoint)
    assert again.steps == 58
    assert again.sequences == 400 + 10 * 8


def test_nothing_is_overwritten(results: dict[str, SampleResult], tmp_path: Path) -> None:
    existing = tmp_path / "README.md"
    existing.write_text("mine")
    for target, sentence in (
        (tmp_path, "exists"),
        (existing, "exists"),
        (existing / "in", "cannot write"),
    ):
        with pytest.raises(ConfigError, match=sentence):
            results["adapter"].write(target)
    assert existing.read_text() == "mine"
    (tmp_path / "killed" / "unfinished-1").mkdir(parents=True)
    with pytest.raises(ConfigError, match="unfinished-1 is from a command that was stopped"):
        results["adapter"].write(tmp_path / "killed")


def test_a_folder_that_the_job_names_must_hold_its_model(results: dict[str, SampleResult], tmp_path: Path) -> None:
    sample, base = results["adapter"], results["adapter"].folder.with_name("base")
    flip(shutil.copytree(base, tmp_path / "changed") / "model.safetensors", -4)
    for named, sentence in (
        (tmp_path / "gone", "not on this machine; .* --base"),
        (tmp_path / "changed", "have the digest"),
        (results["merged"].folder.with_name("base"), "config.json"),
    ):
        foreign = sample.record.model_copy(update={"source": RunSources(model=str(named))})
        with pytest.raises(ConfigError, match=sentence):
            replace(sample, record=foreign).write(tmp_path / "out")
    replace(sample, record=foreign).write(tmp_path / "out", base=base)
    assert json.loads((tmp_path / "out" / weights.ADAPTER_CONFIG_FILE).read_text())["base_model_name_or_path"] == str(
        base
    )
    assert find_changes(tmp_path / "out") == []


def test_the_commands(folder: Path, tmp_path: Path) -> None:
    def run(*words: object, code: int = 0) -> str:
        env = {"SENTINEL_HOME": str(tmp_path / "home"), "XDG_CACHE_HOME": str(tmp_path / "cache")}
        result = CliRunner().invoke(cli, list(map(str, words)), env=env)
        assert result.exit_code == code, result.output
        return result.output

    generator = TextGenerator.from_result(folder)
    assert "sentinel model add" in run("generate", folder, "hi", code=2)
    assert read_record(folder).model.digest[:16] in run("model", "add", generator.source.model)
    answer = json.loads(run("generate", folder, "hi", "--max-tokens", 5, "--json"))["answer"]
    assert [answer] == answer_all(generator, [generator.prompt("hi")], 5)
    assert "NOT CHECKED: how they were trained" in run("model", "verify", folder)
    run("model", "verify", folder, "--chain", code=6)
    flip(folder / "README.md", 7)
    assert "README.md was changed" in run("model", "verify", folder, code=6)
    assert "has no run.json" in run("generate", tmp_path, "hi", code=2)


@pytest.mark.parametrize(
    "config",
    [
        # Version 4 has none of the multimodal families but Gemma 3.
        *(config for name, config in ALL_CONFIGS.items() if name not in IMAGE_ENCODERS),
        CONFIGS["qwen3"] | {"rope_theta": 1e5},
        CONFIGS["gemma-3"]
        | {"rope_theta": 5e4, "rope_local_base_freq": 300.0, "rope_scaling": {"rope_type": "linear", "factor": 8.0}},
    ],
)
def test_the_settings_that_transformers_4_reads_describe_the_same_model(config: dict[str, Any]) -> None:
    model = with_architecture(ModelSection(name="base", method="full", seq_len=16), json.loads(json.dumps(config)))
    written = weights.full_model_config(model)
    without_new_form = {name: value for name, value in written.items() if name != "rope_parameters"}
    for settings in (written, without_new_form):
        assert with_architecture(model, json.loads(json.dumps(settings))).architecture == model.architecture


def test_the_tokenizer_suits_transformers_4_and_keeps_what_the_base_has(
    results: dict[str, SampleResult], tmp_path: Path
) -> None:
    sample = results["adapter"]
    base = shutil.copytree(sample.folder.with_name("base"), tmp_path / "base")
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"extra_special_tokens": ["<|user|>"]})
    tokenizer.backend_tokenizer.pre_tokenizer.add_prefix_space = True
    tokenizer.chat_template = {"default": tokenizer.chat_template, "tool_use": "tools", "with-rag": "documents"}
    tokenizer.save_pretrained(base)
    (base / "generation_config.json").write_text('{"eos_token_id": [7, 258]}')
    out = tmp_path / "out"
    sample.write(out, base=base)

    settings = json.loads((out / "tokenizer_config.json").read_text())
    assert settings["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert settings["model_input_names"] == ["input_ids", "attention_mask"]
    assert settings["add_prefix_space"] is True
    assert settings["additional_special_tokens"] == ["<|user|>"]
    assert "extra_special_tokens" not in settings
    assert load_tokenizer(out).chat_template == tokenizer.chat_template
    assert load_tokenizer(out).encode("a<|user|>b") == tokenizer.encode("a<|user|>b")
    assert json.loads((out / "generation_config.json").read_text())["eos_token_id"] == [7, 256, 258]
    merge_result(out, tmp_path / "merged")
    assert find_changes(out) == find_changes(tmp_path / "merged") == []


@pytest.mark.parametrize("kind", ["adapter", "gpt-2"])
def test_a_later_merge_gives_the_files_of_an_immediate_merge(
    results: dict[str, SampleResult], tmp_path: Path, kind: str
) -> None:
    results[kind].write(tmp_path / "immediate", merge=True)
    output = CliRunner().invoke(cli, ["model", "merge", str(results[kind].folder), str(tmp_path / "later")])
    assert output.exit_code == 0, output.output
    assert without_card(read_record(tmp_path / "later")) == without_card(read_record(tmp_path / "immediate"))
    assert find_changes(tmp_path / "later") == find_changes(results[kind].folder) == []


def test_a_merge_needs_the_base_in_the_store_or_in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sample = make_result(tmp_path, "llama-3.2", "lora", merge=False)
    moved = (tmp_path / "base").rename(tmp_path / "moved")
    merge_result(sample.folder, tmp_path / "from-store")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty-cache"))
    with pytest.raises(ConfigError, match=r"not on this machine; .* --base"):
        merge_result(sample.folder, tmp_path / "from-folder")
    merge_result(sample.folder, tmp_path / "from-folder", moved)
    assert find_changes(tmp_path / "from-store") == find_changes(tmp_path / "from-folder") == []


def test_a_merge_refuses_what_is_no_unchanged_adapter(
    results: dict[str, SampleResult], folder: Path, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    flip(folder / weights.ADAPTER_FILE, -1)
    forge_record(folder)
    for source, target, sentence in (
        (results["merged"].folder, out, "merged"),
        (results["full"].folder, out, "has no adapter"),
        (results["full"].folder.with_name("base"), out, "has no run.json"),
        (folder, out, "sentinel model verify"),
        (folder, folder / "inside", "would change the result"),
        (results["adapter"].folder, folder, "exists"),
    ):
        with pytest.raises(ConfigError, match=sentence):
            merge_result(source, target)
    assert not out.exists()


def test_a_forged_record_hides_no_other_base(folder: Path) -> None:
    path = folder / weights.ADAPTER_CONFIG_FILE
    weights.write_json(path, {**json.loads(path.read_text()), "base_model_name_or_path": "evil/model"})
    forge_record(folder)
    assert find_changes(folder) == ["adapter_config.json: base_model_name_or_path is not as the run has it"]


def test_a_full_disk_during_the_evaluation_leaves_the_result_whole(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill_disk(path: Path, _: bytes) -> None:
        path.write_text("")
        raise OSError

    with monkeypatch.context() as patch, pytest.raises(ConfigError):
        patch.setattr(Path, "write_bytes", fill_disk)
        add_evaluation(folder, (), samples="{}")
    assert find_changes(folder) == []


def test_the_converter_gets_no_tokenizer_setting_of_a_stranger(results, tmp_path, monkeypatch):
    folder = shutil.copytree(results["adapter"].folder, tmp_path / "result")
    path = folder / "tokenizer_config.json"
    weights.write_json(path, json.loads(path.read_text()) | {"gguf_file": "/private"})
    record = read_record(folder)
    forged = record.model_copy(update={"files": record.files | {path.name: digest_file(path)}})
    (folder / "run.json").write_bytes(forged.to_bytes())
    monkeypatch.setattr(export, "_run_converter", lambda arguments: shutil.copytree(arguments[2], tmp_path / "seen"))

    export.export_gguf(folder, tmp_path / "out", converter=Path(__file__))

    assert "gguf_file" not in (tmp_path / "seen" / path.name).read_text()
    assert (tmp_path / "seen" / "model.safetensors").is_file()
