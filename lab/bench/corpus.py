"""Measure the memory for tokenizing a large text, and count the bytes of shards that a worker fetches for a step.

The text is JSONL for the byte tokenizer. To save time, blocks and chunks are smaller than the product's.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import resource
import string
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from unittest.mock import patch

import torch

from lab.harness.corpus import small_llama
from sentinel_market.train.compute.classes import portable_class
from sentinel_market.train.config import spec as specs
from sentinel_market.train.data import prepare as pipeline
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.corpus import Corpus, Sequences
from sentinel_market.train.data.loading import files
from sentinel_market.train.data.shards import make_shard_reader
from sentinel_market.train.engine.inputs import train_batch

_SEQ_LEN = 1024
_BATCH_SIZE = 32
_PAPER_SHARDS = 40_000


def write_text(path: Path, megabytes: int) -> None:
    """Write rows of about 3,000 characters of random words."""
    generator = random.Random(0)
    words = ["".join(generator.choices(string.ascii_lowercase, k=5)) for _ in range(1000)]
    with path.open("w") as file:
        while file.tell() < megabytes * 10**6:
            file.write(json.dumps({"text": " ".join(generator.choices(words, k=generator.randint(100, 900)))}) + "\n")


def measure_preparation(path: Path, shrink: int) -> int:
    """Return the bytes by which `prepare` raises the peak memory of this process. Call it in a new one."""
    os.environ["XDG_CACHE_HOME"] = str(path.parent)
    tokenizer = byte_tokenizer()
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with (
        patch.object(pipeline, "BLOCK_TOKENS", pipeline.BLOCK_TOKENS // shrink),
        patch.object(files, "CHUNK_BYTES", files.CHUNK_BYTES // shrink),
    ):
        pipeline.prepare(path, tokenizer, seq_len=_SEQ_LEN, max_seq_len=_SEQ_LEN).corpus.to_bytes()
    return 1024 * (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)


def count_step_bytes(replicas: int, local_steps: int, *, steps: int = 600) -> float:
    """Return the bytes of shards that one replica fetches for a step of the SENTINEL paper's batch size."""
    fetched = []

    def fetch(digest: str) -> bytes:
        fetched.append(digest)
        return bytes(specs.shard_bytes(_SEQ_LEN))

    rows = torch.zeros((specs.shard_rows(_SEQ_LEN), _SEQ_LEN), dtype=torch.int32)
    corpus = Corpus(
        Sequences(rows, rows),
        Sequences(rows, rows),
        shards=tuple(f"{number:064x}" for number in range(_PAPER_SHARDS)),
        read_shard=make_shard_reader(fetch, seq_len=_SEQ_LEN, vocab_size=256),
    )
    spec = specs.TrainSpec(
        name="count",
        model=small_llama(dim=32, num_layers=1, num_heads=2, num_kv_heads=2, ffn_dim=64, seq_len=_SEQ_LEN),
        data=specs.DataSection(digest="0" * 64, size=1, shards=_PAPER_SHARDS),
        training=specs.TrainingSection(
            steps=steps * replicas, local_steps=local_steps, batch_size=_BATCH_SIZE, learning_rate=0.001
        ),
        compute_class=portable_class(),
        parallelism=specs.ParallelismSection(replicas=replicas),
    )
    for cursor in range(0, steps, local_steps):
        train_batch(spec, corpus, 1, cursor)
    return len(fetched) * specs.shard_bytes(_SEQ_LEN) / steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[3, 18], help="sizes of the text")
    parser.add_argument("--shrink", type=int, default=64, help="divides the sizes of blocks and chunks")
    arguments = parser.parse_args()
    for megabytes in arguments.megabytes:
        context = multiprocessing.get_context("fork")
        with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, context) as pool:
            write_text(path := Path(folder) / "text.jsonl", megabytes)
            peak = pool.submit(measure_preparation, path, arguments.shrink).result()
        print(f"{megabytes} MB of text: {peak / 1e6:.0f} MB of memory")
    for local_steps in (1, 300):
        for replicas in (2, 16):
            size = count_step_bytes(replicas, local_steps)
            print(f"{replicas} replicas, {local_steps} local steps: {size / 1e3:.0f} kB for a step")


if __name__ == "__main__":
    main()
