"""Pretraining with `--boundary-channels`, and what can be done with its result."""

import hashlib
import json
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import sentinel_market
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.architecture import (
    require_valid_architecture,
    with_architecture,
    with_narrow_boundaries,
)
from sentinel_market.engine.models.families import NARROW_LLAMA_FILE
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.train.output.export import export_gguf
from sentinel_market.train.output.push import push_model
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError
from testbed.corpus import small_llama
from tests.unit.train.output.test_folder import forge_record

TEXT = "the quick brown fox jumps over the lazy dog"
ROWS = [{"text": f"{TEXT} {index} times"} for index in range(200)]
OPTIONS: dict[str, Any] = {"steps": 12, "batch_size": 4, "seq_len": 64, "stages": 3, "boundary_channels": 8}
PLAIN = small_llama(dim=32, num_layers=4, num_heads=2, num_kv_heads=2, ffn_dim=48, seq_len=8)
NARROW = with_narrow_boundaries(PLAIN, 4, 3)
# The script first runs the model card's code.
LOSS_WITHOUT_OUR_PACKAGE = """
import re, sys
sys.modules["sentinel_market"] = None
exec(re.search("```python(.*?)```", open("README.md").read(), re.S)[1])
tokenizer = model.tokenizer
ids = tokenizer(sys.argv[1], return_tensors="pt").input_ids
print(model.model(ids, labels=ids).loss.item())
"""


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("narrow")
    base = shutil.copytree(tiny_model(), folder / "base")
    return sentinel_market.tune(base, ROWS, out=folder / "result", **OPTIONS).folder


@pytest.fixture
def result(trained: Path, tmp_path: Path) -> Path:
    return shutil.copytree(trained, tmp_path / "result")


def test_stages_exchange_only_the_narrow_channels_and_compute_the_whole_model() -> None:
    config = TrainingConfig(steps=1, learning_rate=1.0)
    tokens = torch.arange(16).view(2, 8)
    whole, *stages = [StageModel(NARROW), *(StageModel(NARROW, stage, 3) for stage in range(3))]
    for model in (whole, *stages):
        model.load_weights(model.initial_weights(0))

    microbatch = Microbatch(tokens, tokens)
    [expected] = whole.compute_outputs([microbatch], config, None)
    for model in stages[:-1]:
        [output] = model.compute_outputs([microbatch], config, None)
        assert output.activation is not None
        assert output.activation.shape == (2, 8, 4)
        microbatch = replace(microbatch, activation=output.activation)
    [output] = stages[-1].compute_outputs([microbatch], config, tokens.numel())

    assert output.input_gradient is not None
    assert output.input_gradient.shape == (2, 8, 4)
    torch.testing.assert_close(output.losses, expected.losses, rtol=0, atol=0)


def test_any_other_number_of_stages_exchanges_all_channels() -> None:
    assert [NARROW.boundary_dim(stages) for stages in (2, 3, 4)] == [32, 4, 32]
    assert NARROW.layers_per_stage(3) == PLAIN.layers_per_stage(3)


@pytest.mark.parametrize("stages", [1, 2, 3])
def test_the_estimate_of_a_stage_counts_its_boundaries(stages: int) -> None:
    model = with_narrow_boundaries(PLAIN, 16, 3)
    exact = max(sum(spec.size for spec in get_parameter_specs(model, stage, stages)) for stage in range(stages))
    assert exact <= model.trained_in_stage(stages) + model.dim  # The estimate leaves out the final norm.


@pytest.mark.parametrize(
    ("model", "channels", "stages", "message"),
    [
        (replace(PLAIN, digest="0" * 64), 4, 2, "only for pretraining"),
        (with_architecture(PLAIN, {**PLAIN.settings, "model_type": "mistral"}), 4, 2, "has mistral"),
        (PLAIN, 32, 2, "width of 32"),
        (PLAIN, 4, 1, "set --stages to a number from 2 to 4"),
        (PLAIN, 4, 5, "set --stages to a number from 2 to 4"),
    ],
)
def test_a_model_that_cannot_have_them_is_refused(
    model: ModelSection, channels: int, stages: int, message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        with_narrow_boundaries(model, channels, stages)


@pytest.mark.parametrize(
    "changes",
    [
        *({"boundary_layers": layers} for layers in (None, [], [0], [4], [2, 1], [1, 1], [-1], [True], ["1"], "12", 3)),
        *({"boundary_channels": channels} for channels in (None, 0, -4, 33, 10**12, 4.0, "4")),
    ],
    ids=str,
)
def test_hostile_boundaries_are_refused_and_never_change_a_size(changes: dict[str, Any]) -> None:
    model = replace(NARROW, architecture=json.dumps({**NARROW.settings, **changes}))

    assert [model.boundary_dim(stages) for stages in (2, 3)] == [32, 32]
    with pytest.raises(ConfigError):
        require_valid_architecture(model)


@pytest.mark.slow
def test_transformers_alone_loads_the_result_and_gets_the_same_loss(result: Path) -> None:
    command = [sys.executable, "-c", LOSS_WITHOUT_OUR_PACKAGE, TEXT + "<|end|>"]
    finished = subprocess.run(command, cwd=result, capture_output=True, text=True, check=False)

    assert finished.returncode == 0, finished.stderr
    ours = sentinel_market.evaluate(result, [{"text": TEXT}]).loss
    assert float(finished.stdout.split()[-1]) == pytest.approx(ours, abs=1e-5)
    assert find_changes(result) == []


@pytest.mark.slow
def test_the_result_generates_and_trains_on_without_running_its_code(result: Path, tmp_path: Path) -> None:
    continued = sentinel_market.resume(result, steps=2, out=tmp_path / "continued")
    second_stage = sentinel_market.resume(result, data=ROWS[:50], steps=2, out=tmp_path / "second")
    (result / NARROW_LLAMA_FILE.name).write_text("raise SystemExit('this copy has run')")
    adapted = sentinel_market.tune(result, ROWS, steps=2, stages=3, merge=True, out=tmp_path / "adapted")
    retrained = sentinel_market.tune(result, ROWS, steps=2, stages=2, method="full", out=tmp_path / "retrained")

    for run in (continued, second_stage, adapted, retrained):
        assert run.record.model.boundary_channels == 8
        assert find_changes(run.folder) == []
    assert sentinel_market.generate(adapted.folder, "the quick", max_tokens=4).text


@pytest.mark.slow
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_forged_record_hides_no_change_of_the_modeling_file(result: Path, is_deleted: bool) -> None:
    code = result / NARROW_LLAMA_FILE.name
    if is_deleted:
        code.unlink()
    else:
        code.write_text(code.read_text() + "import os\n")
        with pytest.raises(ConfigError, match="not this release's file"):
            push_model(result, "sam/narrow")
    forge_record(result)

    assert find_changes(result) == [f"{code.name} is not this release's file"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tokenizer_config.json", "config.json"])
def test_a_forged_record_hides_no_setting_that_names_other_code(result: Path, name: str) -> None:
    """The card's `trust_remote_code` would run it."""
    auto_map = {"AutoTokenizer": [None, "eve/code--x.Tokenizer"], "AutoConfig": "eve/code--x.Config"}
    (result / name).write_text(json.dumps(json.loads((result / name).read_text()) | {"auto_map": auto_map}))
    forge_record(result)

    [change] = find_changes(result)
    assert change.startswith(f"{name}: auto_map")


@pytest.mark.slow
def test_the_card_of_an_adapter_says_whose_code_runs(result: Path, tmp_path: Path) -> None:
    adapter = sentinel_market.tune(result, ROWS, steps=1, out=tmp_path / "adapter").folder
    assert "any code that the base model names" in (adapter / "README.md").read_text()


@pytest.mark.slow
def test_gguf_refuses_the_result(result: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"narrow boundaries, which llama\.cpp cannot run"):
        export_gguf(result, tmp_path / "gguf")


def test_the_modeling_file_keeps_the_bytes_that_results_carry() -> None:
    digest = hashlib.sha256(NARROW_LLAMA_FILE.read_bytes()).hexdigest()
    assert digest.startswith("9e53126097d7a0f2"), "let has_foreign_code accept the earlier file, or old results fail"
