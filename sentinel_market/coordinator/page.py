"""The public page and its two JSON routes. However many people watch, a job's view is built once in a while."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Annotated, Final

from fastapi import FastAPI, HTTPException, Query
from fastapi.responses import FileResponse
from fastapi.staticfiles import StaticFiles

from sentinel_market.amounts import show_amount
from sentinel_market.config.job import JobSpec
from sentinel_market.coordinator import views
from sentinel_market.coordinator.service import Coordinator, read_spec
from sentinel_market.protocol.market import Case, Job
from sentinel_market.protocol.messages import MICRONATS

_STATIC: Final = Path(__file__).parent.parent / "web" / "static"
_JOBS_PER_PAGE: Final = 20
_MAX_POINTS: Final = 500
_MAX_FINDINGS: Final = 50
_MAX_CACHED_VIEWS: Final = 256


def add_page(app: FastAPI, coordinator: Coordinator) -> None:
    """Add the routes that need no key."""
    page = _Page(coordinator)

    @app.get("/api/jobs")
    async def list_jobs(before: Annotated[int | None, Query(ge=1)] = None) -> list[views.JobSummary]:
        return await page.list_jobs(before)

    @app.get("/api/jobs/{number}")
    async def get_job(number: int) -> views.JobView:
        return await page.get_job(number)

    @app.get("/")
    async def index() -> FileResponse:
        return FileResponse(_STATIC / "index.html")

    app.mount("/static", StaticFiles(directory=_STATIC))


class _Page:
    def __init__(self, coordinator: Coordinator) -> None:
        self._chain = coordinator.chain
        self._database = coordinator.database
        self._max_age = 2 * self._chain.block_seconds
        self._views: dict[int, tuple[float, views.JobView]] = {}
        # Visitors take turns. So they can hold only one of the threads that the jobs need.
        self._turn = asyncio.Lock()

    async def list_jobs(self, before: int | None) -> list[views.JobSummary]:
        """Return the newest jobs whose number is below `before`."""
        async with self._turn:
            count = await self._chain.job_count(self._max_age)
            newest = count if before is None else min(count, before - 1)
            numbers = range(newest, max(0, newest - _JOBS_PER_PAGE), -1)
            return [_summary(*await self._read_job(number, 5 * self._max_age)) for number in numbers]

    async def get_job(self, number: int) -> views.JobView:
        """Return the view of a job."""
        async with self._turn:
            if not 1 <= number <= await self._chain.job_count(self._max_age):
                raise HTTPException(404, "there is no job with this number")
            built_at, view = self._views.pop(number, (0.0, None))
            if view is None or time.monotonic() - built_at > self._max_age:
                built_at, view = time.monotonic(), await self._build_view(number)
            self._views[number] = (built_at, view)
            if len(self._views) > _MAX_CACHED_VIEWS:
                del self._views[next(iter(self._views))]
            return view

    async def _read_job(self, number: int, max_age: float) -> tuple[Job, JobSpec | None]:
        job_id = await self._chain.job_id_of_number(number) or ""
        cached = self._chain.cached_job(job_id)
        job = job_id and await self._chain.job(job_id, 600 if cached is not None and cached.refunded else max_age)
        if not job:
            raise HTTPException(404, "there is no job with this number")
        return job, read_spec(await asyncio.to_thread(self._database.get_job_file, job.id), job.terms)

    async def _build_view(self, number: int) -> views.JobView:
        job, spec = await self._read_job(number, self._max_age)
        record = await self._chain.newest_record(job)
        training = await asyncio.to_thread(self._database.training_losses, job.id, _MAX_POINTS)
        held_out = await asyncio.to_thread(self._database.held_out_losses, job.id, 10 * _MAX_POINTS)
        thinned = held_out[:-1][:: len(held_out) // _MAX_POINTS + 1] + held_out[-1:]
        return views.JobView(
            summary=_summary(job, spec),
            submitter=job.submitter,
            verifiers=job.terms.verifiers,
            threshold=job.terms.threshold,
            rounds=job.rounds,
            waits_for=views.waits_for(job, spec),
            grid=[[_slot_view(job, slot, state) for slot, state in row] for row in views.arrange_slots(job, record)],
            training_loss=[(steps, round(loss / MICRONATS, 4)) for steps, loss in training],
            held_out_loss=[(point.steps, round(point.loss / MICRONATS, 4)) for point in thinned],
            findings=await self._findings(job),
        )

    async def _findings(self, job: Job) -> list[views.FindingView]:
        findings = []
        cases: dict[str, Case] = {case.id: case for case in await self._chain.open_cases(job.id, self._max_age)}
        explained = set()
        for verifier, finding in await asyncio.to_thread(self._database.findings, job.id, _MAX_FINDINGS):
            if not job.has_generation(finding.accused):
                continue
            accused = await self._chain.generation(job.id, finding.accused)
            against = await self._chain.cases_against(job.id, finding.accused, self._max_age)
            cases |= {case.id: case for case in against}
            findings.append(views.finding_view(finding, verifier, accused.worker, cases=against))
            if finding.evidence is not None:
                explained.add((finding.accused, verifier))
        others = [case for case in cases.values() if (case.report.accused, case.report.reporter) not in explained]
        return findings + [views.case_view(case) for case in others[:_MAX_FINDINGS]]


def _summary(job: Job, spec: JobSpec | None) -> views.JobSummary:
    return views.JobSummary(
        number=job.number,
        name="" if spec is None else spec.name,
        model="" if spec is None else spec.model.name[:100],
        state=views.job_state(job, spec),
        steps=job.terms.steps,
        recorded_steps=job.recorded_steps,
        budget=show_amount(job.budget),
        paid=show_amount(job.paid),
    )


def _slot_view(job: Job, number: int, state: str) -> views.SlotView:
    slot = job.slots[number]
    holder = None if state == "vacant" else slot.newest
    if holder is None:
        return views.SlotView(state=state, worker=None, price=show_amount(slot.price))
    return views.SlotView(state=state, worker=holder.worker, price=show_amount(holder.price))
