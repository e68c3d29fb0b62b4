"""From a name or a folder to a base on this machine, and what is refused on the way."""

import json
import os
import shutil
from dataclasses import replace

import pytest
import torch
from safetensors.torch import save_file

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.base_model import missing_disk_bytes, require_base_model
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.engine.models.store import add_base_model, load_stored_tensor, store_folder
from sentinel_market.engine.stages.checks import require_trainable
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.utils.errors import ConfigError
from testbed.models import CONFIGS, load_test_model, write_model


@pytest.fixture
def folder(folders, tmp_path, monkeypatch):
    """A copy to damage, on a machine with an empty store."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return shutil.copytree(folders["llama-3.2"], tmp_path / "model")


def configure(folder, family="llama-3.2", **changes):
    (folder / "config.json").write_text(json.dumps({**CONFIGS[family], **changes}))


def test_the_store_keeps_tensors_of_any_type_by_their_published_names(tmp_path):
    tensors = {
        "a.weight": torch.arange(6, dtype=torch.uint8).view(2, 3),
        "a.weight.quant_state.bitsandbytes__nf4": torch.ones(3, dtype=torch.int64),
        "scalar": torch.tensor(0.5, dtype=torch.bfloat16),
        "empty": torch.zeros(0, 4),
    }
    save_file(tensors, tmp_path / "model.safetensors", {"format": "pt"})
    model = ModelSection(name="any", digest=add_base_model(tmp_path))
    for name, tensor in tensors.items():
        torch.testing.assert_close(load_stored_tensor(model, name), tensor, rtol=0, atol=0)


def test_shards_give_the_same_weights(folder, tmp_path):
    shards = write_model(tmp_path / "shards", max_shard_size="40KB")
    assert len(list(shards.glob("*.safetensors"))) > 2
    assert torch.equal(
        *(make_initial_weights(load_test_model(path, method="full"), 0, 1, 0) for path in (folder, shards))
    )


@pytest.mark.slow
def test_a_strangers_folder_is_not_read_until_it_is_added(folder):
    model = load_test_model(folder)
    shutil.rmtree(store_folder())
    assert missing_disk_bytes(model) > 0
    with pytest.raises(ConfigError, match="get a copy and run `sentinel model add FOLDER`"):
        require_base_model(model)
    add_base_model(folder)
    require_base_model(model)
    assert missing_disk_bytes(model) == 0


def test_weights_of_another_digest_are_not_kept(folder):
    with pytest.raises(ConfigError, match="not abababababababab"):
        load_test_model(folder, digest="ab" * 32)
    assert not store_folder().exists()


def test_damaged_weights_leave_nothing_in_the_store(folder):
    os.truncate(folder / "model.safetensors", 20_000)
    with pytest.raises(ConfigError, match="are damaged"):
        load_test_model(folder)
    assert not store_folder().exists()


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"model_type": "bert"}, "models of type 'bert' cannot be trained here; these can: .*llama, "),
        ({"quantization_config": {"bits": 4}}, "has quantized weights"),
        ({"num_hidden_layers": 10**9}, "num_hidden_layers = 1000000000; it must be from 1 to 1024"),
        ({"head_dim": 2**40}, "it must be from 1 to 65536"),
        ({"num_attention_heads": 5}, "transformers cannot build the model"),
        ({"num_key_value_heads": 3}, "3 key heads for 4 query heads"),
        ({"model_type": "qwen2", "hidden_size": 28}, "odd width|even rotary"),
        ({"intermediate_size": 40}, r"is \[48, 32\], but its config.json says \[40, 32\]"),
        ({"tie_word_embeddings": False}, "have no lm_head.weight"),
    ],
)
def test_a_model_that_cannot_be_trained_is_refused(folder, changes, sentence):
    configure(folder, **changes)
    with pytest.raises(ConfigError, match=sentence):
        load_test_model(folder)


def test_a_job_cannot_state_false_sizes(folder):
    model = load_test_model(folder)
    with pytest.raises(ConfigError, match="states other sizes"):
        require_base_model(replace(model, layer_weights=1))


@pytest.mark.slow
@pytest.mark.parametrize("family", CONFIGS)
def test_a_config_alone_means_random_weights(tmp_path, family):
    configure(tmp_path, family)
    model = load_test_model(tmp_path, method="full")
    rows = torch.arange(17)[None]
    stage = StageModel(model)
    stage.load_weights(stage.initial_weights(0))
    logits = stage.compute_logits(stage(rows[:, :-1])[0])
    assert 5 < torch.nn.functional.cross_entropy(logits, rows[0, 1:]) < 7  # ln 272 = 5.6
    with pytest.raises(ConfigError, match="use method full"):
        load_test_model(tmp_path)


def test_a_random_tied_embedding_needs_one_stage(tmp_path):
    configure(tmp_path)
    model = load_test_model(tmp_path, method="full")
    require_trainable(model, 1)
    with pytest.raises(ConfigError, match="use one stage"):
        require_trainable(model, 2)


def test_a_mistyped_folder_is_named():
    with pytest.raises(ConfigError, match=r"\./no/such is no folder here, and no public model of the hub"):
        load_test_model("./no/such")
