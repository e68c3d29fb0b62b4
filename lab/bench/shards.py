"""Train a model in pipeline stages with the real programs, and print each party's downloads, disk and memory.

The model is saved in shards behind a stand-in hub, and each party has a store of its own. Workers and the verifier
treat the submitter as a stranger. Every step of every stage is audited. Private memory is what Linux calls RssAnon:
mapped weights do not count, and pages that a process shares with its parent do. Other arguments go to `sentinel tune`.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import psutil

from lab.bench.programs import VERIFIER, process_tree
from lab.harness.hub import serve_hub
from lab.harness.tables import print_table
from sentinel_market.engine.models.layout import get_stage_parameters
from sentinel_market.train.output.record import RunRecord, read_record
from testbed.network import SUBMITTER, LabNetwork

_POLL_SECONDS = 0.5


@dataclass
class Usage:
    """The bytes of one party.

    Attributes:
        downloaded: What it has requested of the safetensors files, including their headers.
        stored: The tensors in its store at the end.
        peaks: The peak private memory of each of its processes, by process id.
    """

    downloaded: int = 0
    stored: int = 0
    peaks: Counter[int] = field(default_factory=Counter)


def save_in_shards(model: str, folder: Path, shard_size: str) -> None:
    """Write a model and its tokenizer as `transformers` does."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    AutoModelForCausalLM.from_pretrained(model, dtype="auto").save_pretrained(folder, max_shard_size=shard_size)
    AutoTokenizer.from_pretrained(model).save_pretrained(folder)


def run_job(folder: Path, stages: int, tune_arguments: Sequence[str]) -> tuple[RunRecord, dict[str, Usage]]:
    """Tune the model in `folder/model` to a result, and return its record and the usage of each party."""
    usage: dict[str, Usage] = defaultdict(Usage)

    def count_download(port: int, file: str, size: int) -> None:
        if file.endswith(".safetensors"):
            pid = next(link.pid for link in psutil.net_connections("tcp") if link.laddr[1:] == (port,) and link.pid)
            usage[Path(f"/proc/{pid}/fd/1").readlink().stem].downloaded += size  # A party's output is its log.

    with (
        serve_hub(folder / "model", count_download) as url,
        patch.dict(os.environ, HF_ENDPOINT=url, HF_HOME=str(folder / "huggingface"), HF_HUB_OFFLINE="0"),
        LabNetwork(folder / "network") as network,
    ):

        def start(name: str, *command: str) -> None:
            environment = {"XDG_CACHE_HOME": str(folder / "caches" / name)}
            network.start_program(name, ["sentinel_market", *command], environment=environment)

        start(VERIFIER, "run", "verifier", VERIFIER)
        for stage in range(stages):
            name = f"worker-{stage}"
            network.add_staked_party(name)
            start(name, "run", "worker", name, "--slot", str(stage))
        network.wait_until_listed()
        options = ("--stages", str(stages), "--audit", "all", "--yes", "--out", str(folder / "result"))
        start(SUBMITTER, "tune", "stand-in/model", *tune_arguments, *options)
        _watch_memory(network, usage)
    for name, party in usage.items():
        party.stored = _count_weights(folder / "caches" / name)
    return read_record(folder / "result"), usage


def _watch_memory(network: LabNetwork, usage: dict[str, Usage]) -> None:
    """Note the peaks, and print the submitter's output, until the submitter has ended."""
    with network.get_log_file(SUBMITTER).open() as log:
        while network.exit_code(SUBMITTER) is None:
            network.require_alive()
            for name, pid in network.pids().items():
                with suppress(OSError, psutil.Error):  # A process has just ended.
                    usage[name].peaks |= Counter({child.pid: _private_bytes(child.pid) for child in process_tree(pid)})
            print(log.read(), end="", flush=True)
            time.sleep(_POLL_SECONDS)
        print(log.read())
    network.require_alive()


def _private_bytes(pid: int) -> int:
    match = re.search(r"RssAnon:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text(encoding="utf-8"))
    return 1024 * int(match[1]) if match else 0


def _count_weights(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*.safetensors"))


def stage_bytes(record: RunRecord, stage: int) -> int:
    """Return the size of a stage's frozen weights, from the shapes of its parameters."""
    parameters = get_stage_parameters(record.model, stage, record.spec.parallelism.stages).values()
    return record.model.base_bits // 8 * sum(weight.numel() for weight in parameters if not weight.requires_grad)


def main() -> None:
    """Run one job, and print a row for each party."""
    parser = argparse.ArgumentParser(description=__doc__, usage="%(prog)s [OPTIONS] DATA [OPTIONS OF TUNE]")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--stages", type=int, default=4)
    parser.add_argument("--shard-size", default="300MB")
    arguments, tune_arguments = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as directory:
        save_in_shards(arguments.model, Path(directory, "model"), arguments.shard_size)
        record, usage = run_job(Path(directory), arguments.stages, tune_arguments)
        in_hub_cache = _count_weights(Path(directory, "huggingface"))

    files = record.model.files
    print(f"{sum(file.size for file in files):,} bytes in {len(files)} files; {in_hub_cache} bytes in the hub's cache")
    print(f"{record.steps} steps, each audited in all {arguments.stages} stages")
    needed = {f"worker-{stage}": f"{stage_bytes(record, stage):,}" for stage in range(arguments.stages)}
    print_table(
        ("party", "downloaded bytes", "stored bytes", "bytes of its stage", "peak private GB of each process"),
        (
            (
                name,
                f"{party.downloaded:,}",
                f"{party.stored:,}",
                needed.get(name, ""),
                ", ".join(f"{peak / 1e9:.2f}" for peak in party.peaks.values()),
            )
            for name, party in sorted(usage.items())
        ),
    )


if __name__ == "__main__":
    main()
