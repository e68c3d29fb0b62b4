"""The model of `--offline`: a Llama of 0.2 million parameters that reads bytes and starts from random weights."""

import json
from pathlib import Path
from typing import Final

from sentinel_market.engine.models.store import store_folder
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.utils.files import exists, write_atomically

_CONFIG: Final = {
    "model_type": "llama",
    "hidden_size": 64,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "intermediate_size": 192,
    "max_position_embeddings": 1024,
}


def tiny_model() -> Path:
    """Return the model's folder. The first call writes it: a config.json and a tokenizer, but no weights."""
    folder = store_folder().with_name("tiny-llama")
    if not exists(folder / "config.json"):
        tokenizer = byte_tokenizer()
        tokenizer.save_pretrained(folder)
        write_atomically(folder / "config.json", json.dumps({**_CONFIG, "vocab_size": len(tokenizer)}))
    return folder
