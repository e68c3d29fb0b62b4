"""``sentinel coordinator``."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import click

from sentinel_market.cli.common import App, verb


@click.group()
def coordinator() -> None:
    """The coordinator: job files, discovery, an index of the chain, the page. Nobody has to trust it."""


@verb(coordinator, "start", example="sentinel coordinator start --network testnet.json --host 0.0.0.0 --port 8700")
@click.option(
    "--network", "file", type=click.Path(path_type=Path), help="Network file; the one that is used if not given."
)
@click.option("--host", default="127.0.0.1", show_default=True, help="Where to listen.")
@click.option("--port", default=8700, show_default=True, help="Where to listen.")
def start(app: App, file: Path | None, host: str, port: int) -> None:
    """Run a coordinator for a network until Ctrl-C. It needs no key: it reads the chain and keeps what others sign."""
    from sentinel_market.coordinator.serve import serve
    from sentinel_market.coordinator.settings import CoordinatorSettings

    if file is not None:
        app.settings = dataclasses.replace(app.settings, network_file=file.absolute())
    client = app.reader
    # A local chain that was started anew has the same chain id: its index must not be the old one's.
    genesis = client.genesis().hex()[:8]
    folder = app.settings.home / "coordinator" / f"{app.network.chain_id}-{genesis}"
    folder.mkdir(parents=True, exist_ok=True)
    app.say(f"coordinator on http://{host}:{port}, data in {folder}")
    client.stop_waiting()  # the indexer tries again by itself, and /healthz says what is wrong
    serve(
        CoordinatorSettings(
            database=folder / "index.sqlite3",
            blob_dir=app.settings.home / "blobs",
            chain_id=app.network.chain_id,
            contracts=app.network.contracts,
            decimals=app.network.manifest.decimals,
            events=client,
            first_block=app.network.deployed_block,
            confirmations=client.confirmations,
        ),
        host,
        port,
    )
