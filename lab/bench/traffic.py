"""Calculate the traffic of pretraining runs on home links, with the quote's own functions. Nothing is trained.

With `--text`, measure the size of shards instead. That downloads the tokenizer of SmolLM2.
"""

from __future__ import annotations

import argparse
import zlib
from pathlib import Path
from typing import Final

import torch
from transformers import AutoTokenizer

from lab.bench.swarm_price import LONGEST_DEADLINE, SEQ_LEN, make_scaling_request
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import SHARD_TOKENS
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.corpus.shard_codec import decode_shard
from sentinel_market.engine.corpus.shards import open_local_shards, write_shards
from sentinel_market.node.estimates.traffic import estimate_traffic
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.utils.text import format_duration, format_gigabytes
from testbed.preparing import prepare_with

_RUNS: Final = (("1.1B", 16, 10), ("1.1B", 64, 100), ("4B", 64, 80))
"""The model, the workers, and the billions of tokens."""


def print_runs() -> None:
    """Print the traffic of each run."""
    rows = []
    for name, replicas, billions in _RUNS:
        plan = plan_job(make_scaling_request(replicas, tokens=billions * 10**9, name=name, **LONGEST_DEADLINE))
        traffic = estimate_traffic(plan.spec, plan.workload)
        members = [member.describe(plan.seconds) for member in (traffic.worker, traffic.verifier)]
        totals = map(format_gigabytes, (traffic.submitter.up, traffic.submitter.down, traffic.egress))
        run = f"{name}, {replicas} workers, {billions}B tokens"
        rows.append([run, plan.spec.training.bits, format_duration(plan.seconds), *members, *totals])
    print_table(("run", "bits", "time", "a worker", "the verifier", "data", "a pull", "egress"), rows)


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
    parser.add_argument("--text", type=Path, nargs="+", metavar="FILE", help="Text files, each of which is a document.")
    paths = parser.parse_args().text
    if paths:
        print_shards(paths)
    else:
        print_runs()


if __name__ == "__main__":
    main()
