"""The routes of the event index. They need no access token, because the chain is public too."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Depends, Query, Request, Response

from sentinel_market.coordinator.api.cache import ViewCache
from sentinel_market.coordinator.api.dependencies import CoordinatorDep
from sentinel_market.coordinator.api.openapi import errors
from sentinel_market.coordinator.services.chain_cache import FRESH
from sentinel_market.protocol.history import JOBS_PER_PAGE, JobPage, VerifierHistories

router = APIRouter(prefix="/history", tags=["History"])


async def _get_cache(request: Request) -> ViewCache:
    cache: ViewCache = request.app.state.history_cache
    return cache


_CacheDep = Annotated[ViewCache, Depends(_get_cache)]


@router.get("/jobs", response_model=JobPage, responses=errors(422))
async def get_job_page(
    *,
    coordinator: CoordinatorDep,
    cache: _CacheDep,
    before: Annotated[int, Query(ge=1, le=2**53, description="Only jobs with a lower number are listed.")] = 2**53,
) -> Response:
    """Return a page of all jobs that were ever posted, newest first."""
    await coordinator.indexer.refresh()
    history = coordinator.history
    return await cache.get_response(
        before, lambda: JobPage(jobs=tuple(history.list_jobs(before=before, limit=JOBS_PER_PAGE)))
    )


@router.get("/verifiers", response_model=VerifierHistories)
async def get_verifier_histories(coordinator: CoordinatorDep, cache: _CacheDep) -> Response:
    """Return the track record of each admitted verifier, over all jobs."""
    await coordinator.indexer.refresh()
    admitted = await coordinator.chain.list_verifiers(FRESH)

    def build() -> VerifierHistories:
        head = coordinator.history.get_head()
        accounts = {account: coordinator.history.get_account(account) for account in admitted}
        return VerifierHistories(accounts=accounts, is_complete=head is not None and head.is_complete)

    return await cache.get_response("verifiers", build)
