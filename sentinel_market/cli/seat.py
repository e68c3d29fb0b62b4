"""``sentinel seat``."""

from __future__ import annotations

import click

from sentinel_market.cli.common import App, job_or_fail, table, verb
from sentinel_market.errors import ConfigError
from sentinel_market.ports import DrawPhase


@click.group()
def seat() -> None:
    """Seats: the verifiers' places in a job."""


@verb(seat, "list", example="sentinel seat list 1")
@click.argument("job_id", metavar="JOB", type=int)
def list_seats(app: App, job_id: int) -> None:
    """List the taken seats of a job, and how far the draw of the others is."""
    job = job_or_fail(app, job_id)
    found = app.reader.seats.of_job(job_id)
    rows = [(one.index, one.state, app.name_of(one.account), one.hot_key) for one in found]
    text = table(("SEAT", "STATE", "ACCOUNT", "HOT KEY"), rows) + f"\n{len(found)} of {job.num_seats} seats are taken"
    draw = app.reader.seats.draw_of(job_id)
    if draw.phase != DrawPhase.IDLE:
        text += f"; {draw.candidates} candidate(s) for {draw.places} seat(s), {draw.phase}"
        text += f" for {max(0, draw.until - app.reader.now())} s more" if draw.until else ""
    app.emit(list(found), text)


@verb(seat, "leave", example="sentinel seat leave victor 1", sends=True)
@click.argument("name")
@click.argument("job_id", metavar="JOB", type=int)
def leave(app: App, name: str, job_id: int) -> None:
    """Leave a seat while its job still waits for other verifiers: the stake is free at once, and the next candidate
    can have the seat. When all are there nobody can take it over: the stake answers until the job is settled."""
    index = _own_seat(app, name, job_id)
    receipt = app.hot(name).seats.leave(job_id, index)
    app.emit(
        {"job_id": job_id, "seat": index, "tx": receipt.hash},
        f"{name} has left seat {index} of job {job_id}; its stake is free",
    )


@verb(seat, "release", example="sentinel seat release victor 1", sends=True)
@click.argument("name")
@click.argument("job_id", metavar="JOB", type=int)
def release(app: App, name: str, job_id: int) -> None:
    """Free what a seat has locked, when its job is settled or cancelled. Its bonds are settled first."""
    from sentinel_market.chain.duties import release_seat

    index = _own_seat(app, name, job_id)
    receipt = release_seat(app.hot(name), job_id, index)
    app.emit(
        {"job_id": job_id, "seat": index, "tx": receipt.hash},
        f"seat {index} of job {job_id} is released; its stake is free",
    )


def _own_seat(app: App, name: str, job_id: int) -> int:
    account = app.keystore.get(name).account
    job_or_fail(app, job_id)
    for one in app.reader.seats.of_job(job_id):
        if one.account == account:
            return one.index
    raise ConfigError(f"{name} has no seat of job {job_id}; see `sentinel seat list {job_id}`")
