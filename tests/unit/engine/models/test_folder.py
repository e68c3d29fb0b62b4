"""An odd folder gives the logits of ``from_pretrained``, or the quote refuses it."""

import pytest
import torch
from safetensors.torch import save_file

from sentinel_market.engine.models.store import add_base_model
from sentinel_market.utils.errors import ConfigError
from tests.unit.engine.models.folder_edits import (
    ADAPTER,
    AS_ADAPTER,
    CONFIG,
    EMBEDDING,
    HEAD,
    INDEX,
    LFS_POINTER,
    MODEL,
    NORM,
    SHARDS,
    A,
    B,
    Edit,
    add_byte_order_mark,
    add_tensor,
    assert_same_logits,
    cast,
    copy_model,
    edit_tensors,
    link,
    move,
    other_weights,
    quote_for,
    remove,
    rename_tensors,
    set_json,
    shard,
    truncate,
    write,
)


def loads(name: str, *edits: Edit, family: str = "llama-3.2"):
    return pytest.param(family, edits, None, id=name)


def refused(name: str, sentence: str, *edits: Edit, family: str = "llama-3.2"):
    return pytest.param(family, edits, sentence, id=name)


TOKENIZER_CONFIG, TEMPLATE = "tokenizer_config.json", "chat_template.jinja"
PHI_CODE = {
    "AutoConfig": "configuration_phi3.Phi3Config",
    "AutoModelForCausalLM": "modeling_phi3.Phi3ForCausalLM",
    "AutoTokenizer": "Xenova/gpt-4o",
}
ODD_FOLDERS = [
    # Which files are read.
    loads("stray file", other_weights("model_old.safetensors")),
    loads("variant beside the file", other_weights("model.fp16.safetensors")),
    loads("consolidated beside the file", other_weights("consolidated.safetensors")),
    loads("pickle beside the file", write("pytorch_model.bin", b"old")),
    loads("file beside an index", other_weights("kept"), SHARDS, move("kept", MODEL)),
    loads("file beside a broken index", write(INDEX, b"{")),
    loads("shards of any name", SHARDS),
    loads("stale shard", other_weights("model-00003-of-00003.safetensors"), SHARDS),
    loads("index that swaps the shards", SHARDS, set_json(INDEX, weight_map={NORM: A, EMBEDDING: B})),
    loads("linked file", move(MODEL, "blobs/weights"), link(MODEL, "blobs/weights")),
    loads("checkpoint beside the file", other_weights("old"), move("old", f"checkpoint-5/{MODEL}")),
    refused("missing shard", "a.safetensors of .* is missing", SHARDS, remove(A)),
    refused("tensor in two shards", "is in a.safetensors and again in b", shard(A, B, repeat=NORM)),
    refused("shard outside", "in the same folder", shard(A, "../b.safetensors")),
    refused("absolute shard", "in the same folder", SHARDS, set_json(INDEX, weight_map={NORM: f"/{A}"})),
    refused("pickled shard", "must be a safetensors file", SHARDS, set_json(INDEX, weight_map={NORM: "a.bin"})),
    refused("index is no JSON", "is no JSON object", SHARDS, write(INDEX, b"{")),
    refused("index is nested deeply", "is no JSON object", SHARDS, write(INDEX, b"[" * 100_000)),
    refused("index without metadata", "weight_map and metadata", SHARDS, set_json(INDEX, metadata=None)),
    refused("huge index", "larger than 16 MiB", SHARDS, truncate(INDEX, 17 << 20)),
    refused(
        "too many shards",
        "more than 256 shards",
        SHARDS,
        set_json(INDEX, weight_map={str(number): f"{number}{A}" for number in range(1001)}),
    ),
    refused("shards without index", "nor model.safetensors.index", move(MODEL, "model-00001-of-00002.safetensors")),
    refused("only a variant", "has model.fp16.safetensors, but", move(MODEL, "model.fp16.safetensors")),
    refused("only consolidated", "has consolidated.safetensors, but", move(MODEL, "consolidated.safetensors")),
    refused("only a pickle", "save_pretrained", move(MODEL, "pytorch_model.bin")),
    refused("only gguf", "save_pretrained", move(MODEL, "model-Q4.gguf")),
    refused("unfinished download", "model.safetensors.part, but", move(MODEL, f"{MODEL}.part")),
    refused("weights in a subfolder", "has original/consolidated", move(MODEL, "original/consolidated.00.pth")),
    refused("weights in a checkpoint", "has checkpoint-5/model", move(MODEL, f"checkpoint-5/{MODEL}")),
    refused("all in a checkpoint", "has no config.json", move(CONFIG, f"checkpoint-5/{CONFIG}")),
    refused("LFS pointer", "git lfs pull", write(MODEL, LFS_POINTER)),
    refused("broken link", "is a broken link", remove(MODEL), link(MODEL, "gone")),
    refused("truncated file", "are damaged", truncate(MODEL, 20_000)),
    refused("empty file", "are damaged", truncate(MODEL, 0)),
    refused("adapter", "`sentinel tune` with its base model and --adapter", *AS_ADAPTER),
    refused("adapter to evaluate", "merge_and_unload", *AS_ADAPTER),
    refused("adapter beside the file", "move adapter_config.json away", ADAPTER),
    # The tensors.
    loads("bf16", cast(torch.bfloat16), set_json(dtype="bfloat16")),
    loads("fp16", cast(torch.float16)),
    loads("fp64", cast(torch.float64)),
    loads("names without prefix", rename_tensors(lambda name: name.removeprefix("model."))),
    loads(
        "gpt-2 as published",
        rename_tensors(lambda name: name.removeprefix("transformer.")),
        add_tensor("h.0.attn.bias", torch.ones(1, 1, 8, 8, dtype=torch.bool)),
        family="gpt-2",
    ),
    loads(
        "pythia as published",
        add_tensor("gpt_neox.layers.0.attention.bias", torch.ones(1, 1, 8, 8, dtype=torch.bool)),
        add_tensor("gpt_neox.layers.0.attention.masked_bias", torch.tensor(-1e9)),
        family="pythia",
    ),
    loads("old rotary buffer", add_tensor("model.layers.0.self_attn.rotary_emb.inv_freq", torch.ones(4))),
    loads("tied and equal", edit_tensors(lambda tensors: tensors | {HEAD: tensors[EMBEDDING]})),
    refused("tied and different", "set tie_word_embeddings to false", add_tensor(HEAD, torch.ones(272, 32))),
    refused(
        "tied with only the head",
        f"have no {EMBEDDING}; .* save_pretrained",
        rename_tensors(lambda name: HEAD if name == EMBEDDING else name),
    ),
    refused("untied without head", "have no lm_head.weight", set_json(tie_word_embeddings=False)),
    refused("missing layer", "have no model.layers.4", set_json(num_hidden_layers=5)),
    refused("surplus layer", "model.layers.3.* has no place", set_json(num_hidden_layers=3)),
    refused("wrong shape", r"is \[272, 32\], but its config.json says \[300, 32\]", set_json(vocab_size=300)),
    refused("names of a compiled model", f"have no {EMBEDDING}", rename_tensors(lambda name: f"_orig_mod.{name}")),
    refused("name with and without prefix", "'norm.weight' .* no place", add_tensor("norm.weight", torch.ones(32))),
    refused("value head", "v_head.weight.* has no place", add_tensor("v_head.weight", torch.ones(1, 32))),
    refused("int8", "type I8; quantized", cast(torch.int8)),
    refused("fp8", "type F8_E4M3; quantized", cast(torch.float8_e4m3fn)),
    # The configuration.
    loads("settings without effect", set_json(sliding_window=3, attention_chunk_size=3, rope_interleaved=True)),
    loads("eager attention", set_json(attn_implementation="eager", attn_logit_softcapping=1.0), family="gemma-3"),
    loads("body without a head", set_json(architectures=["LlamaModel"])),
    refused("quantization_config", "quantized weights", set_json(quantization_config={"bits": 4})),
    refused("transformers_weights", "has transformers_weights", other_weights(A), set_json(transformers_weights=A)),
    refused("custom model", "custom code", set_json(auto_map={"AutoModelForCausalLM": "my.Model"})),
    refused("classifier", "writes no text", set_json(architectures=["LlamaForSequenceClassification"])),
    refused("not causal", "both directions", set_json(is_causal=False)),
    loads("ministral", set_json(layer_types=["full_attention", "sliding_attention"] * 2), family="mistral"),
    loads("phi as published", set_json(auto_map=PHI_CODE), family="phi-4-mini"),
    refused("overruled rotary length", "two different values", set_json(original_max_position_embeddings=64)),
    refused(
        "scaled sliding layers",
        "in its sliding layers",
        set_json(rope_parameters={"sliding_attention": {"rope_type": "linear", "factor": 2.0}}),
        family="gemma-3",
    ),
    refused("versioned config", "configuration_files", set_json(configuration_files=["config.4.0.0.json"])),
    refused("fused layers", "fusion_config", set_json(fusion_config={"patch_embeddings": True})),
    refused("config with a byte-order mark", "config.json of .* BOM", add_byte_order_mark(CONFIG)),
    refused("config is a list", "is no JSON object", write(CONFIG, b"[]")),
    # The tokenizer.
    refused("no tokenizer", "has no tokenizer", remove("tokenizer.json")),
    refused("tokenizer is an LFS pointer", "git lfs pull", write("tokenizer.json", LFS_POINTER)),
    refused("template is a broken link", "is a broken link", remove(TEMPLATE), link(TEMPLATE, "gone")),
    refused("tokenizer with a byte-order mark", "BOM", add_byte_order_mark(TOKENIZER_CONFIG)),
    refused("custom tokenizer", "custom code", set_json(TOKENIZER_CONFIG, auto_map={"AutoTokenizer": ["my.T", None]})),
    refused("class that crashes", "has no tokenizer", set_json(TOKENIZER_CONFIG, tokenizer_class="GemmaTokenizer")),
    refused("tokenizer that drops spaces", "loses parts", set_json("tokenizer.json", pre_tokenizer=None)),
    refused("no default template", "usual template default", move(TEMPLATE, "additional_chat_templates/rag.jinja")),
]


@pytest.mark.slow
@pytest.mark.parametrize(("family", "edits", "sentence"), ODD_FOLDERS)
def test_an_odd_folder_is_read_as_transformers_reads_it_or_refused(folders, tmp_path, family, edits, sentence):
    folder = copy_model(folders[family], tmp_path)
    for edit in edits:
        edit(folder)
    if sentence is None:
        assert_same_logits(quote_for(folder, tmp_path), folder)
    else:
        with pytest.raises(ConfigError, match=sentence):
            quote_for(folder, tmp_path)


def test_a_digest_stands_for_a_single_set_of_tensors(folders, tmp_path):
    folder = copy_model(folders["llama-3.2"], tmp_path)
    SHARDS(folder)
    add_base_model(folder)
    # These bytes have the digest of the two shards, which is in the store already.
    write(MODEL, (folder / A).read_bytes() + (folder / B).read_bytes())(folder)
    with pytest.raises(ConfigError, match="are damaged"):
        add_base_model(folder)
    save_file({NORM: torch.ones(1), NORM.upper(): torch.zeros(1)}, folder / MODEL)
    with pytest.raises(ConfigError, match="and again in"):
        add_base_model(folder)
