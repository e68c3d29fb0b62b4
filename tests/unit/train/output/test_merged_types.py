"""A merged model has the narrowest type that keeps its training, or the type that `--dtype` names."""

import json
import shutil
from pathlib import Path
from typing import Final

import pytest
import torch
from safetensors.torch import load_file, save_file

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output import export
from sentinel_market.train.output.verify import find_changes
from testbed.models import write_model
from tests.support.command_line import CommandLine
from tests.unit.submitter.support import chat_rows
from tests.unit.train.output.test_folder import forge_record

pytestmark = pytest.mark.slow

NORM: Final = "model.norm.weight"


@pytest.fixture(autouse=True)
def sentinel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    return CommandLine(tmp_path / "home")


def write_base(dtype: torch.dtype, family: str = "llama-3.2") -> Path:
    """Write the folder `base`, and return the file of its weights."""
    byte_tokenizer().save_pretrained(write_model(Path("base"), family, dtype=dtype, changes={"num_hidden_layers": 1}))
    return Path("base/model.safetensors")


def change_tensor(file: Path, name: str, tensor: torch.Tensor) -> None:
    tensors = {key: value.clone() for key, value in load_file(file).items()}
    save_file(tensors | {name: tensor}, file)


def tune(out: str, *, merge: bool = False, rate: float = 0.01) -> None:
    sentinel_market.tune("base", chat_rows(8), out=out, merge=merge, steps=2, learning_rate=rate, validation=0)


def list_types(folder: str | Path) -> set[torch.dtype]:
    return {tensor.dtype for tensor in load_file(Path(folder, "model.safetensors")).values()}


@pytest.mark.parametrize("name", ["bfloat16", "float16"])
def test_the_default_is_the_type_of_the_base(sentinel: CommandLine, name: str) -> None:
    write_base(getattr(torch, name))
    tune("merged", merge=True)
    assert list_types("merged") == {getattr(torch, name)}
    assert json.loads(Path("merged/config.json").read_text())["dtype"] == name
    sentinel("model", "verify", "merged")


@pytest.mark.parametrize(
    ("base", "rate", "name"),
    [(torch.bfloat16, 5e-4, "float16"), (torch.bfloat16, 1e-5, "float32"), (torch.float16, 1e-5, "float32")],
)
def test_the_default_keeps_a_change_that_the_type_of_the_base_rounds_away(sentinel, base, rate, name):
    write_base(base)
    tune("adapter", rate=rate)
    assert f"weights are in {name}." in sentinel("model", "merge", "adapter", "merged").output
    assert list_types("merged") == {getattr(torch, name)}
    assert find_changes(Path("merged")) == []

    sentinel("model", "merge", "adapter", "rounded", "--dtype", str(base).removeprefix("torch."))
    before, adapter, merged, rounded = (
        sentinel_market.evaluate(folder, chat_rows(8)).loss for folder in ("base", "adapter", "merged", "rounded")
    )
    assert before - merged > 0.98 * (before - adapter) > before - rounded


@pytest.mark.parametrize("family", ["glm-4", "llama-3.2"])
def test_the_default_is_not_float16_if_activations_or_weights_can_overflow_it(family, capsys):
    file = write_base(torch.bfloat16, family)
    if family == "llama-3.2":
        embedding = load_file(file)["model.embed_tokens.weight"].clone()
        embedding[0, 0] = 70_000
        change_tensor(file, "model.embed_tokens.weight", embedding)
    tune("merged", merge=True, rate=5e-4)
    assert list_types("merged") == {torch.float32}
    assert "weights are in float32." in capsys.readouterr().out


def test_a_model_in_16_bits_is_the_rounded_one_and_serves_every_command(sentinel: CommandLine) -> None:
    write_base(torch.bfloat16)
    tune("adapter")
    sentinel("model", "merge", "adapter", "half")
    sentinel("model", "merge", "adapter", "single", "--dtype", "float32")

    assert (list_types("half"), list_types("single")) == ({torch.bfloat16}, {torch.float32})
    rounded = {name: tensor.bfloat16() for name, tensor in load_file("single/model.safetensors").items()}
    torch.testing.assert_close(load_file("half/model.safetensors"), rounded, rtol=0, atol=0)
    losses = [sentinel_market.evaluate(folder, chat_rows(4)).loss for folder in ("half", "single")]
    assert losses[0] == pytest.approx(losses[1], rel=0.01)
    assert sentinel_market.generate("half", "hi", max_tokens=2).tokens
    assert find_changes(Path("half")) == find_changes(Path("single")) == []

    change_tensor(Path("half/model.safetensors"), NORM, 2 * rounded[NORM])
    forge_record(Path("half"))
    assert NORM in find_changes(Path("half"))[0]


def test_an_export_rounds_an_adapters_weights_only_in_the_converter(monkeypatch: pytest.MonkeyPatch) -> None:
    write_base(torch.bfloat16)
    tune("adapter")
    tune("merged", merge=True)
    for folder, dtype in (("adapter", torch.float32), ("merged", torch.bfloat16)):
        monkeypatch.setattr(export, "_run_converter", lambda arguments: shutil.copytree(arguments[2], "seen"))
        export.export_gguf(Path(folder), Path(f"{folder}-gguf"), converter=Path(__file__))
        assert list_types("seen") == {dtype}
        shutil.rmtree("seen")


def test_a_vector_that_the_base_has_in_fp32_stays_so() -> None:
    file = write_base(torch.bfloat16)
    precise = load_file(file)[NORM].float() + 1e-4
    change_tensor(file, NORM, precise)
    tune("merged", merge=True)
    assert list_types("merged") == {torch.bfloat16, torch.float32}
    assert torch.equal(load_file("merged/model.safetensors")[NORM], precise)


def test_a_weight_that_the_type_cannot_hold_is_refused(sentinel: CommandLine) -> None:
    file = write_base(torch.float32)
    name = "model.layers.0.mlp.up_proj.weight"
    weight = load_file(file)[name].clone()
    weight[0, 0] = 70_000
    change_tensor(file, name, weight)
    tune("adapter")
    output = sentinel("model", "merge", "adapter", "merged", "--dtype", "float16", code=2).output
    assert "--dtype float32" in " ".join(output.split())
    assert not list(Path().glob("merged/*"))
