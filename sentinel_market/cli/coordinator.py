"""`sentinel coordinator`."""

from __future__ import annotations

from pathlib import Path

import click

from sentinel_market.cli.common import App, subcommand

_GB = 10**9


@click.group()
def coordinator() -> None:
    """Store and relay the data of a network's jobs, and show their public page."""


@subcommand(coordinator, "start", example="sentinel coordinator start --host 0.0.0.0 --port 8700")
@click.option("--host", default="127.0.0.1", show_default=True, help="The address on which to listen.")
@click.option("--port", default=8700, show_default=True, type=click.IntRange(0, 65535), help="The port.")
@click.option("--dir", "directory", type=click.Path(path_type=Path), help="The folder for the database and the blobs.")
@click.option("--max-job-gb", default=1000, show_default=True, type=click.IntRange(1), help="The most for one job.")
@click.option("--max-blob-gb", default=8, show_default=True, type=click.IntRange(1), help="The most for one blob.")
def start(app: App, *, host: str, port: int, directory: Path | None, max_job_gb: int, max_blob_gb: int) -> None:
    """Run the coordinator of the network in use until Ctrl-C. It needs no key."""
    from sentinel_market.coordinator.server import CoordinatorServer
    from sentinel_market.coordinator.settings import CoordinatorSettings

    settings = CoordinatorSettings(
        directory=directory or app.settings.home / "coordinator" / app.reader.label,
        max_job_bytes=max_job_gb * _GB,
        max_blob_bytes=max_blob_gb * _GB,
    )
    server = CoordinatorServer(app.reader, settings, host=host, port=port)
    app.say(f"The coordinator listens on port {server.port} of {host}, and keeps its data in {settings.directory}.")
    server.serve_until_stopped()
