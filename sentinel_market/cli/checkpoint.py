"""The checkpoints of a job: which is the newest, what proves it, and its stages as one model."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from sentinel_market.cli.common import App
from sentinel_market.errors import ChainMismatch, ConfigError, SentinelError

if TYPE_CHECKING:
    from sentinel_market.domain.job_spec import JobSpec
    from sentinel_market.wire.http_client import CoordinatorClient


def newest_checkpoint(coordinator: CoordinatorClient, job_id: int) -> tuple[str, str]:
    """Digests of the newest checkpoint's manifest and of its signed step record, as the seats publish them."""
    from sentinel_market.wire.http_client import Refused

    found, since = ("", ""), 0
    while True:
        try:
            page = coordinator.metrics(job_id, since)
        except Refused as exc:
            if exc.code != "unknown-job":  # not indexed yet, so there is no checkpoint either
                raise
            break
        for step in page.steps:
            if step.checkpoint and step.record:
                found = (step.checkpoint, step.record)
        if page.next_since == since:
            break
        since = page.next_since
    if not found[0]:
        raise ConfigError(
            f"no checkpoint of job {job_id} is known at the coordinator (one is made at the end of each epoch); "
            "wait, or name one with --manifest"
        )
    return found


def check_record(app: App, job_id: int, quorum: int, manifest: str, data: bytes) -> str:
    """What ties a manifest to the chain: a step record with its digest, signed by a quorum of the job's seats."""
    from google.protobuf.message import DecodeError

    from sentinel_market.wire.records import check_quorum
    from sentinel_market.wire.relay_pb2 import SignedRecord

    hot_keys = {seat.hot_key for seat in app.reader.seats.of_job(job_id)}
    try:
        record = check_quorum(app.network.domain("JobMarket"), job_id, SignedRecord.FromString(data), hot_keys, quorum)
    except (DecodeError, SentinelError) as exc:
        raise ChainMismatch(f"the coordinator's step record of job {job_id} proves nothing: {exc}") from None
    if record.checkpoint.hex() != manifest:
        raise ChainMismatch(f"the seats signed the checkpoint {record.checkpoint.hex()}, not {manifest}")
    return f"its record of step {record.step} is signed by {quorum} or more of the job's seats"


def export_checkpoint(
    coordinator: CoordinatorClient, spec: JobSpec, job_id: int, digest: str, directory: Path
) -> tuple[int, list[Path]]:
    """Fetch a checkpoint's stages and write them as one model; returns the step and the files."""
    import json

    from sentinel_market.data.export import write_export
    from sentinel_market.models.layout import flat_size
    from sentinel_market.wire.tensors import decode

    config, stages = spec.model, spec.parallelism.stages
    try:
        content = json.loads(coordinator.get(digest))
        if content["job"] != job_id or len(content["stages"]) != stages:
            raise ConfigError(f"the manifest {digest} is not one of job {job_id}")
        step = int(content["step"])
        names = [str(entry["weights"]) for entry in content["stages"]]
    except (ValueError, KeyError, TypeError) as exc:
        raise ConfigError(f"the manifest {digest} cannot be read: {exc!r}") from None
    flats = []
    for stage, name in enumerate(names):
        try:
            flats.append(decode(coordinator.get(name), shape=(flat_size(config, stage, stages),)))
        except SentinelError as exc:
            raise ConfigError(f"stage {stage} of the checkpoint cannot be had: {exc}") from None
    return step, write_export(directory, config, flats, tokenizer=spec.data.tokenizer)
