"""Write the files of this release that all later releases must read: `python -m scripts.release_files`.

The real programs train a tiny swarm. `tests/vectors/release-VERSION.zip` then gets its job file, its result with the
checkpoint and the receipt, and the coordinator's database. Never write the archive of a published release again.
"""

from __future__ import annotations

import json
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

from lab.bench.namespaces import write_sums
from sentinel_market.submitter import Client, Options
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.version import __version__
from testbed.network import LabNetwork

ARCHIVE: Final = Path(__file__).parents[1] / "tests" / "vectors" / f"release-{__version__}"
_SIZES: Final = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}


def train(folder: Path, files: Path) -> None:
    """Run a job in `folder`, and put what it leaves behind into `files`."""
    config = shutil.copytree(tiny_model(), folder / "model") / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | _SIZES))
    options = Options(steps=8, replicas=2, local_steps=2, batch_size=2, audit="all")
    with LabNetwork(folder / "network", workers=2) as network, Client(settings=network.submitter_settings) as client:
        network.start_verifiers()
        for name in ("worker-1", "worker-2"):
            network.start_worker(name)
        network.wait_until_listed()
        job = client.post(client.quote(config.parent, write_sums(folder), options))
        for _ in job.follow():
            network.require_alive()
        job.result(files / "result", optimizer=True)
        (files / "job.json").write_bytes(job.history().spec.to_bytes())
        with closing(sqlite3.connect(network.folder.path / "coordinator" / "coordinator.sqlite3")) as database:
            database.execute("VACUUM INTO ?", [str(files / "coordinator.sqlite3")])


def main() -> None:
    """Write the archive, and print its path."""
    with tempfile.TemporaryDirectory() as folder:
        files = Path(folder, "files")
        files.mkdir()
        train(Path(folder), files)
        print(shutil.make_archive(str(ARCHIVE), "zip", files))


if __name__ == "__main__":
    main()
