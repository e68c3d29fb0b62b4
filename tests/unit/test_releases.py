"""What a release promises to later ones. `python -m scripts.release_files` writes the results of a release.

If a test of an archive fails, change the code, and never the archive: users have such files.
"""

import json
import re
import shutil
import tomllib
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import sentinel_market
from scripts.check_release import find_problem
from sentinel_market.engine.models.store import add_base_model
from sentinel_market.train import tune
from sentinel_market.train.output import export
from sentinel_market.train.output.blobs import decode_trained
from sentinel_market.train.output.record import RECORD_FILE, read_record
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.planning.local import LocalPlan
from sentinel_market.utils import version
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import load_settings
from sentinel_market.utils.version import NUMERICS_VERSION, __version__
from tests.support.checkpoints import decode_checkpoints
from tests.support.command_line import CommandLine
from tests.support.stored import list_archives, soak_later_releases
from tests.unit.submitter.support import write_rows

ROOT = Path(__file__).parents[2]
# Each is an archive and a folder in it. The archives `release-*` have the result of a job that trained all weights.
RESULTS = [
    "release-0.28.0/result",
    "release-0.29.0/result",
    *(f"{archive}/{folder}" for archive in list_archives("results") for folder in ("adapter", "merged")),
]
REMOVED_OBJECTIVES = ["objectives-0.29.0/dpo", "objectives-0.29.0/grpo", "objectives-0.29.0/grpo-merged"]
PINS = {
    12: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    13: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    14: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    15: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    16: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    17: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    18: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    19: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.13.0", "transformers==5.27.1"},
    20: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.16.0", "transformers==5.27.1"},
    21: {"peft==0.22.0", "tokenizers==0.23.3", "torch==2.16.0", "transformers==5.27.1"},
}
"""The pins of each numerics version. Add an entry, and never edit one."""


def test_the_pins_change_only_with_the_numerics_version() -> None:
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["dependencies"]
    pins = {line for line in dependencies if line.startswith(("peft", "tokenizers", "torch", "transformers"))}
    assert pins == PINS.get(NUMERICS_VERSION), "raise NUMERICS_VERSION, and add its pins to PINS"
    assert pins == {f"{name}=={pin}" for name, pin in version.PINS.items()}, "change the pins in utils/version.py too"


def test_a_release_needs_its_own_tag_and_a_dated_changelog() -> None:
    dated = "\n## 1.2.0 (2027-01-31)\n"
    assert find_problem("v1.2.0", "1.2.0", dated) is None
    assert "v1.3.0" in str(find_problem("v1.3.0", "1.2.0", dated))
    assert "Unreleased" in str(find_problem("v1.2.0", "1.2.0", "\n## Unreleased\n" + dated))
    assert find_problem("v1.2.0", "1.2.0", "\n## 1.2.0\n")


def test_the_changelog_begins_with_unreleased_changes_or_with_this_release() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    title, _, entries = changelog.split("\n## ")[1].partition("\n")
    is_release = find_problem(f"v{__version__}", __version__, changelog) is None
    assert title == "Unreleased" or is_release, "begin the changelog with a section `## Unreleased`"
    assert re.search(r"^- \w", entries, re.MULTILINE), f"add a list entry to the section {title}"


@pytest.fixture
def sentinel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    write_rows(tmp_path / "rows.jsonl", [{"prompt": f"{number}?", "completion": "Yes."} for number in range(8)])
    return CommandLine(tmp_path / "home")


def unpack(name: str) -> Path:
    """Unpack an archive into the current folder, store its base model, and return one of its folders."""
    archive, _, folder = name.partition("/")
    shutil.unpack_archive(ROOT / "tests" / "vectors" / f"{archive}.zip")
    if Path("base").exists():
        add_base_model(Path("base"))
    return Path(folder)


def plan(model: str | Path, **options: Any) -> LocalPlan:
    planned = sentinel_market.tune(model, "rows.jsonl", dry_run=True, validation=0, **options)
    assert isinstance(planned, LocalPlan)
    return planned


@pytest.mark.slow
@pytest.mark.parametrize("name", soak_later_releases(RESULTS))
@pytest.mark.usefixtures("sentinel")
def test_a_result_matches_its_record_until_the_record_is_changed(name: str) -> None:
    folder = unpack(name)
    assert read_record(folder).validation_loss
    assert find_changes(folder) == []

    record = folder / "run.json"
    text = record.read_text()
    content = json.loads(text)
    # Only earlier releases have `first_reward`. This release ignores that field, but must notice a change of it.
    field = "first_reward" if "first_reward" in content else "first_loss"
    record.write_text(text.replace(f'"{field}": {json.dumps(content[field])}', f'"{field}": 1.0'))
    assert find_changes(folder) == ["run.json was changed"]


@pytest.mark.slow
@pytest.mark.parametrize("name", soak_later_releases([*RESULTS, *REMOVED_OBJECTIVES]))
def test_a_result_evaluates_generates_and_exports(
    sentinel: CommandLine, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = unpack(name)
    assert sentinel.json("evaluate", folder, "rows.jsonl")["loss"]
    assert sentinel_market.generate(folder, "1?", max_tokens=2).tokens

    monkeypatch.setattr(export, "_run_converter", lambda arguments: shutil.copytree(arguments[2], "converted"))
    sentinel("model", "export", folder, "gguf", "--converter", __file__)
    assert load_file("converted/model.safetensors")


@pytest.mark.slow
def test_an_adapter_merges_to_the_weights_that_its_release_gave(sentinel: CommandLine) -> None:
    sentinel("model", "merge", unpack("results-0.29.0/adapter"), "new", "--dtype", "float32")
    sentinel("model", "verify", "new")
    assert Path("new/model.safetensors").read_bytes() == Path("merged/model.safetensors").read_bytes()


@pytest.mark.parametrize("name", RESULTS)
@pytest.mark.usefixtures("sentinel")
def test_a_checkpoint_can_be_continued(name: str) -> None:
    folder = unpack(name)
    earlier = tune.read_checkpoint(folder, load_settings(), best=False)
    *stages, manifest = earlier.blobs
    assert digest_blob(manifest) == earlier.start.checkpoint
    states = decode_checkpoints(earlier.spec.model, stages)
    assert [state.digest() for state in states] == [digest_blob(stage) for stage in stages]


@pytest.mark.parametrize(("local_steps", "expected"), [(0, (4, 4)), (2, (5, 3))])
@pytest.mark.usefixtures("sentinel")
def test_a_pipeline_of_an_earlier_release_keeps_its_cut(local_steps: int, expected: tuple[int, ...]) -> None:
    path = unpack("release-0.29.0/result") / RECORD_FILE
    content = json.loads(path.read_text())
    spec = content["spec"]
    spec["parallelism"]["stages"] = 2
    spec["training"] |= {"local_steps": local_steps, "optimizer": "adamw", "bits": 8}
    table_size = spec["model"]["vocab_size"] * spec["model"]["dim"]
    spec["model"] |= {"num_layers": 8, "layer_trained": table_size // 2, "architecture": "{}"}
    path.write_text(json.dumps(content))
    assert read_record(path.parent).spec.model.layers_per_stage(2) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", soak_later_releases(name for name in RESULTS if not name.endswith("adapter")))
@pytest.mark.usefixtures("sentinel")
def test_a_whole_model_is_the_model_of_a_new_run(name: str) -> None:
    result = sentinel_market.tune(unpack(name), "rows.jsonl", steps=1, validation=0, out="new")
    assert result.record.spec.model.is_pretrained


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adapter", "merged", "dpo", "grpo"])
@pytest.mark.usefixtures("sentinel")
def test_a_new_run_starts_from_the_adapter_of_any_objective(name: str) -> None:
    folder = unpack(f"results-0.29.0/{name}")
    planned = plan("base", adapter=folder)
    (file,) = folder.rglob("adapter_model.safetensors")
    started = decode_trained(planned.spec.model, planned.start_blobs[:-1])
    torch.testing.assert_close(started, load_file(file), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("objective", ["dpo", "grpo"])
def test_an_adapter_of_dpo_or_grpo_merges_to_the_weights_that_its_release_gave(
    sentinel: CommandLine, objective: str
) -> None:
    sentinel("model", "merge", unpack(f"objectives-0.29.0/{objective}"), "new", "--dtype", "float32")
    sentinel("model", "verify", "new")
    assert Path("new/model.safetensors").read_bytes() == Path(f"{objective}.safetensors").read_bytes()
    assert f"| objective | {objective.upper()} |" in Path("new/README.md").read_text()
    assert "release 0.29" in sentinel.json("job", "continue", "new", "--steps", 1, code=2)["error"]["message"]


@pytest.mark.parametrize("name", REMOVED_OBJECTIVES)
def test_a_result_of_dpo_or_grpo_is_not_continued_as_sft(sentinel: CommandLine, name: str) -> None:
    folder = unpack(name)
    assert find_changes(folder) == []
    message = sentinel.json("job", "continue", folder, "--steps", 1, code=2)["error"]["message"]
    assert f"{folder.name.partition('-')[0].upper()}, which only release 0.29 can continue" in message
    assert "--adapter" in message


@pytest.mark.parametrize(
    "change",
    [
        {"spec": None},
        {"spec": {"training": []}},
        {"spec": {"training": {"objective": ["dpo"]}}},
        {"objective": "ppo"},
        {"source": 7},
        {"validation": [None]},
        {"validation": 7},
    ],
)
@pytest.mark.usefixtures("sentinel")
def test_a_record_of_another_shape_is_damaged(change: dict[str, Any]) -> None:
    record = unpack("results-0.29.0/adapter") / "run.json"
    for text in (json.dumps(json.loads(record.read_text()) | change), "[" * 10**5, "7"):
        record.write_text(text)
        with pytest.raises(ConfigError, match="is damaged"):
            read_record(record.parent)
