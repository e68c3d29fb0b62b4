"""What must be there before stake is locked in a job: ``sentinel doctor`` shows it, and both agents insist on it."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from sentinel_market.errors import ConfigError, Rejected, SentinelError
from sentinel_market.machine import free_memory

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient
    from sentinel_market.chain.job_market import Job
    from sentinel_market.chain.job_ports import ChainRoster
    from sentinel_market.wire.http_client import CoordinatorClient

MAX_HEAD_AGE: Final = 60.0
MAX_SKEW: Final = 15.0
"""Seconds. Chain time runs in blocks, so the head may well be one block old."""
State = Literal["ok", "FAIL", "skip"]


@dataclass(frozen=True, slots=True)
class Check:
    """Something that was looked at. ``fix``: the way out where it failed."""

    name: str
    state: State
    found: str
    fix: str = ""


def require_ready(
    roster: ChainRoster,
    coordinator: CoordinatorClient,
    job_id: int,
    memory: int,
    disk: Mapping[Path, int],
    *,
    committees: Sequence[str],
    seat: bool,
) -> None:
    """Before stake is locked in a job, for a ``seat`` or a slot: ConfigError names all that speaks against it.
    ``memory``, ``disk``: see ``job_checks``. ``committees``: of the settings."""
    client = roster.client
    job = client.market.job(job_id)
    checks = [coordinator_check(client, lambda: coordinator), committee_check(client, job, committees)]
    if not client.network.local:  # the clock of a local chain is one that scenarios turn
        checks += clock_checks(client)
    checks += job_checks(job, client.now(), memory, disk)
    bad = [f"{check.name}: {check.found}; {check.fix}" for check in checks if check.state == "FAIL"]
    try:
        roster.require_within_limits(job_id, client.seats.seat_lock(job_id) if seat else job.slot_stake)
    except Rejected as error:
        bad.append(str(error))
    if bad:
        raise ConfigError(f"job {job_id} is not joined, and no stake is locked. {'. '.join(bad)}")


def judged(name: str, good: bool, found: str, fix: str) -> Check:
    """A check that failed where it is not ``good``; then it has a fix."""
    return Check(name, "ok", found) if good else Check(name, "FAIL", found, fix)


def clock_checks(client: ChainClient) -> Iterator[Check]:
    """This machine's clock and the chain's."""
    age = time.time() - client.head_time()
    fix = "the node is behind, or this machine's clock is ahead: wait, set SENTINEL_RPC to another node, or the clock"
    yield judged("head age", age <= MAX_HEAD_AGE, f"{max(age, 0):.0f} s", fix)
    found = "not behind the chain" if age >= -MAX_SKEW else f"{-age:.0f} s behind the chain"
    yield judged("clock", age >= -MAX_SKEW, found, "set this machine's clock: enable time synchronisation")


def coordinator_check(client: ChainClient, find: Callable[[], CoordinatorClient]) -> Check:
    """Whether the coordinator answers, and for this chain."""
    network = client.network
    try:
        health = find().health()
    except SentinelError as exc:
        start = "net up" if network.local else "coordinator start"
        fix = f"{exc}; start one (`sentinel {start}`), or set SENTINEL_COORDINATOR"
        return Check("coordinator", "FAIL", "no answer", fix)
    if not health.ok:
        return Check("coordinator", "FAIL", "in trouble", f"{health.problem}. Or use another one")
    found = f"of chain {health.chain_id}, indexed block {health.indexed_block}"
    return judged(
        "coordinator", health.chain_id == network.chain_id, found, "set SENTINEL_COORDINATOR to one of this chain"
    )


def committee_check(client: ChainClient, job: Job, accepted: Sequence[str]) -> Check:
    """Whether the operator has accepted who rules in a job. The governor can name anybody for new jobs."""
    name, arbitrator = f"committee of job {job.job_id}", client.params.get(job.params_version).arbitrator
    if arbitrator.lower() != client.network.contracts["CommitteeArbitrator"].lower():
        value, found = arbitrator.lower(), f"the contract {arbitrator}"
    elif version := client.arbitrator.set_of_job(job.job_id):
        members, threshold = client.arbitrator.members(version)
        value, found = str(version), f"number {version}, any {threshold} of {', '.join(members)}"
    else:
        return Check(name, "FAIL", "none", "nobody could hear an appeal: choose another job")
    setting = f"SENTINEL_COMMITTEES={','.join([*accepted, value])}"
    return judged(name, value in accepted, found, f"it can slash your stake. If you trust it, set {setting}")


def job_checks(job: Job, now: int, memory: int, disk: Mapping[Path, int]) -> Iterator[Check]:
    """Whether a job can still run, and here. ``now``: the contracts' time in seconds; ``memory`` and ``disk``: the
    bytes that it needs, on the disk by folder."""
    runs = job.state == "active" and job.seats_taken == job.num_seats
    left = (job.deadline if runs else job.claim_deadline) - now
    yield _enough(f"deadline of job {job.job_id}", left, 1, "s", "anybody may end it now: choose another job")
    free = free_memory()
    if free is not None:
        fix = "end other programs, raise the container's limit, or choose a smaller job with --job"
        yield _enough("memory", free >> 20, -(-memory >> 20), "MiB", fix)
    for folder, size in disk.items():
        there = next(one for one in (folder.absolute(), *folder.absolute().parents) if one.exists())
        free = shutil.disk_usage(there).free
        yield _enough(f"disk of {there}", free >> 20, -(-size >> 20), "MiB", "make room, or use another disk")


def _enough(name: str, had: int, needed: int, unit: str, fix: str) -> Check:
    return judged(name, had >= needed, f"{had:,} {unit} left, {needed:,} {unit} needed", fix)
