"""Write the results of this release that all later releases must read: `python -m scripts.release_files`.

`tests/vectors/results-VERSION.zip` gets a tiny base model, an adapter for it, and a merged model. Never write the
archive of a published release again.
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Final

import torch

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.utils.version import __version__
from testbed.models import write_model

ARCHIVE: Final = Path(__file__).parents[1] / "tests" / "vectors" / f"results-{__version__}"


def train(folder: Path) -> None:
    """Write the subfolders `base`, `adapter` and `merged`."""
    base = write_model(folder / "base", "qwen3", dtype=torch.bfloat16, changes={"num_hidden_layers": 1})
    byte_tokenizer().save_pretrained(base)
    rows = [{"prompt": f"{number} + 1?", "completion": str(number + 1)} for number in range(24)]
    for name, merge in (("adapter", False), ("merged", True)):
        sentinel_market.tune(base, rows, out=folder / name, merge=merge, steps=2, lora_rank=1, max_tokens=3)


def main() -> None:
    """Write the archive, and print its path."""
    with tempfile.TemporaryDirectory() as folder:
        train(Path(folder))
        print(shutil.make_archive(str(ARCHIVE), "zip", folder))


if __name__ == "__main__":
    main()
