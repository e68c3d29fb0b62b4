"""`sentinel run coordinator`: turn its flags into settings, and run `CoordinatorServer`.

The coordinator is the HTTP server through which submitters, workers and verifiers exchange messages and *blobs*, which
are files such as training data and checkpoints. The *gateway* settings are its TLS and its limits on connections.
"""

import ipaddress
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from sentinel_market.cli.common import PATH, CommandContext, combine_options, command
from sentinel_market.coordinator.settings import GB, MESSAGES_PER_GB, GatewaySettings
from sentinel_market.utils.files import exists
from sentinel_market.utils.logs import start_logging
from sentinel_market.utils.startup import end_startup

STORAGE_LIMITS: Final = (
    ("--max-account-gb", 20_000, "Storage per submitter, beyond which new jobs are rejected."),
    ("--max-job-gb", 10_000, "Maximum storage per job."),
    (
        "--max-unaccepted-gb",
        4,
        "Maximum storage per job awaiting acceptance. A submitter gets 4 times this, and all together 16 times.",
    ),
    ("--max-blob-gb", 100, "Maximum size of a blob."),
    ("--max-relay-gb", 8, "Memory for the tensors between pipeline stages. One job gets at most half."),
)
"""The flag, the default and the help of each limit that `sentinel network up` can pass on to its coordinator."""


def _limit(flag: str, default: float, text: str, *, least: int = 1, most: int | None = None) -> Callable[[Any], Any]:
    return click.option(flag, default=default, show_default=True, type=click.IntRange(least, most), help=text)


@command(
    "coordinator",
    example="sentinel run coordinator --host :: --tls-certificate cert.pem --tls-key key.pem",
    json_flag=False,
)
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="Address to listen on. Use :: for all IPv4 and IPv6 interfaces.",
)
@click.option("--port", default=8700, show_default=True, type=click.IntRange(0, 65535), help="The port.")
@click.option("--dir", "directory", type=PATH, help="Directory for the database and the blobs.")
@click.option(
    "--database",
    envvar="SENTINEL_DATABASE",
    metavar="URL",
    help="postgresql://USER@HOST/NAME instead of SQLite. If it has a password, set SENTINEL_DATABASE instead.",
)
@click.option("--blobs", envvar="SENTINEL_BLOBS", metavar="URL", help="s3://BUCKET/PREFIX instead of local files.")
@click.option(
    "--relay",
    envvar="SENTINEL_RELAY",
    metavar="URL",
    help="valkey://HOST:PORT instead of memory, for pipelines. If it has a password, set SENTINEL_RELAY instead.",
)
@combine_options(*(_limit(*limit) for limit in STORAGE_LIMITS))
@click.option("--tls-certificate", type=PATH, metavar="FILE", help="The certificate chain (PEM).")
@click.option("--tls-key", type=PATH, metavar="FILE", help="Its private key (PEM).")
@click.option(
    "--trusted-proxy",
    "trusted_proxies",
    type=ipaddress.ip_network,
    metavar="ADDRESS",
    multiple=True,
    help="Trust X-Forwarded-For from this IP address or network; repeat it for several.",
)
@_limit(
    "--max-connections",
    GatewaySettings.max_connections,
    "Maximum number of connections of each process.",
    least=16,
    most=1_000_000,
)
@_limit("--max-address-connections", GatewaySettings.max_address_connections, "Maximum connections per client address.")
@_limit(
    "--address-rate",
    GatewaySettings.address_rate,
    "Maximum requests per second per client address.",
    least=10,
    most=1_000_000,
)
def coordinator(
    context: CommandContext,
    *,
    host: str,
    port: int,
    directory: Path | None,
    database: str | None,
    blobs: str | None,
    relay: str | None,
    max_account_gb: int,
    max_job_gb: int,
    max_unaccepted_gb: int,
    max_blob_gb: int,
    max_relay_gb: int,
    **gateway_flags: Any,
) -> None:
    """Store and relay the data of the network's jobs, and serve their public page."""
    from sentinel_market.coordinator.server import CoordinatorServer
    from sentinel_market.coordinator.settings import CoordinatorSettings
    from sentinel_market.network.testnet.faucet_key import FAUCET_FILE_NAME

    start_logging()
    faucet_key_file = context.settings.network_file.with_name(FAUCET_FILE_NAME)
    settings = CoordinatorSettings(
        directory=directory or context.settings.home / "coordinator" / context.reader.label,
        database=database,
        blobs=blobs,
        relay=relay,
        max_account_bytes=max_account_gb * GB,
        max_job_bytes=max_job_gb * GB,
        max_job_messages=max_job_gb * MESSAGES_PER_GB,
        max_unaccepted_job_bytes=max_unaccepted_gb * GB,
        max_unaccepted_account_bytes=4 * max_unaccepted_gb * GB,
        max_unaccepted_bytes=16 * max_unaccepted_gb * GB,
        max_blob_bytes=max_blob_gb * GB,
        max_relay_bytes=max_relay_gb * GB,
    )
    existing_key_file = faucet_key_file if exists(faucet_key_file) else None
    gateway = GatewaySettings(faucet_key_file=existing_key_file, **gateway_flags)
    server = CoordinatorServer(context.reader, settings, host=host, port=port, gateway=gateway)
    place = blobs or settings.directory
    click.echo(f"The coordinator listens on port {server.port} of {host}, and keeps its blobs in {place}.")
    end_startup()
    server.serve_until_stopped()
