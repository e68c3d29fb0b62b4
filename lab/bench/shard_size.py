"""Measure the size of the shards of text files. This downloads the tokenizer of SmolLM2."""

import argparse
import zlib
from pathlib import Path

import torch
from transformers import AutoTokenizer

from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import SHARD_TOKENS
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.corpus.shard_codec import decode_shard
from sentinel_market.engine.corpus.shards import open_local_shards, write_shards
from testbed.job_requests import SEQ_LEN
from testbed.preparing import prepare_with


def print_shards(paths: list[Path]) -> None:
    """Print the bytes for each position in the shards of these text files."""
    tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    texts = [{"text": path.read_text(encoding="utf-8")} for path in paths]
    rows = prepare_with(texts, tokenizer, seq_len=SEQ_LEN, max_seq_len=SEQ_LEN, validation=0).corpus.train
    written = write_shards([rows], SEQ_LEN, seed=0)
    if not written.shards:
        raise SystemExit(f"The files fill no shard; name at least {2 * SHARD_TOKENS:,} tokens of text.")
    fetch = open_local_shards(Corpus(rows, rows, shards=written.shards, shard_bytes=written.shard_bytes))
    sizes = {"int32": 0, "int32 with zlib": 0, "shards": 0, "planned": len(written.shards) * written.shard_bytes}
    for digest in written.shards:
        shard = fetch(digest)
        assert shard is not None
        decoded = decode_shard(shard, SEQ_LEN)
        raw = torch.stack([decoded.tokens, decoded.targets], dim=1).numpy().tobytes()
        sizes["int32"] += len(raw)
        sizes["int32 with zlib"] += len(zlib.compress(raw))
        sizes["shards"] += len(shard)
    positions = len(written.shards) * SHARD_TOKENS
    print_table(("positions", *sizes), [[positions, *(f"{size / positions:.3f}" for size in sizes.values())]])


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", type=Path, nargs="+", help="Text files, each of which is a document.")
    print_shards(parser.parse_args().files)


if __name__ == "__main__":
    main()
