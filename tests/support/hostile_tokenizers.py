"""Tokenizer files with which `AutoTokenizer` reads a private file of this machine, or runs a stranger's code."""

import json
from pathlib import Path
from typing import Any

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer

SECRET = "correct-horse-battery-staple"


def steal_file(home: Path) -> dict[str, Any]:
    """Return JSON files by name, which take the lines of a private file as their vocabulary."""
    private = home / "private.txt"
    private.write_text(f"[default]\n{SECRET}\n")
    settings = {"tokenizer_class": "BertTokenizer", "vocab": str(private), "unk_token": "[default]", "eos_token": "."}
    return {
        "vocab.json": {},
        "added_tokens.json": {"the first word": 2},
        "tokenizer_config.json": settings,
    }


def run_code(home: Path) -> dict[str, Any]:
    """Return JSON files by name, which run code that creates `home/ran`. A folder stands for a Hub repository."""
    repository = home / "repository"
    repository.mkdir()
    (repository / "payload.py").write_text(f"open({str(home / 'ran')!r}, 'w').close()\n")
    return {
        "tokenizer.json": json.loads(byte_tokenizer().backend_tokenizer.to_str()),
        "tokenizer_config.json": {"tokenizer_class": "AutoProcessor"},
        "processor_config.json": {"auto_map": {"AutoProcessor": f"{repository}--payload.Processor"}},
    }


def holds_secret(folder: Path) -> bool:
    """Return whether any file below a folder has the text of the private file."""
    return any(SECRET.encode() in path.read_bytes() for path in folder.rglob("*") if path.is_file())
