"""The routes of the coordinator's public web page. They need no access token.

The browser loads the files in `static`, and then polls the `/api` routes. Each returns a *view*: the JSON for one page,
such as a job or an account. `reader.py` builds the views, and `api/cache.py` caches them.
"""

from functools import partial
from pathlib import Path
from typing import Annotated, Final

from fastapi import APIRouter, Depends, HTTPException, Query, Request, Response
from fastapi import Path as PathParameter
from fastapi.responses import FileResponse, HTMLResponse

from sentinel_market.coordinator.api.cache import ViewCache
from sentinel_market.coordinator.api.dependencies import CoordinatorDep
from sentinel_market.coordinator.api.openapi import errors
from sentinel_market.coordinator.page.search import SearchReader, SearchView
from sentinel_market.coordinator.page.views.account import AccountPoolsView, AccountView
from sentinel_market.coordinator.page.views.case import CaseView
from sentinel_market.coordinator.page.views.job import JobDetailView, JobListView
from sentinel_market.coordinator.page.views.market import JoinView, MarketView, build_join_view
from sentinel_market.coordinator.page.views.run import RunDetailView, RunSummary
from sentinel_market.coordinator.services.coordinator import Coordinator
from sentinel_market.coordinator.wheel import build_wheel
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.signing import to_checksum_address

STATIC: Final = Path(__file__).parent.with_name("static")
router = APIRouter(tags=["Web page"])


class Page:
    """The reader of the views, and their caches.

    Each kind of view has its own cache. So many requests for invented addresses slow down only the account views.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self.reader = SearchReader(coordinator)
        max_age = 1.5 * coordinator.chain.block_seconds
        self.market_cache = ViewCache(max_age)
        self.run_cache = ViewCache(max_age)
        self.job_cache = ViewCache(max_age)
        self.worker_cache = ViewCache(max_age)
        self.account_cache = ViewCache(max_age)
        self.pledge_cache = ViewCache(max_age)
        self.case_cache = ViewCache(max_age)
        self.search_cache = ViewCache(max_age)


async def _get_page(request: Request) -> Page:
    page: Page = request.app.state.page
    return page


_PageDep = Annotated[Page, Depends(_get_page)]
_JobNumber = Annotated[int, PathParameter(ge=1, description="The job's number, which counts from 1.")]
_PoolNumber = Annotated[int, PathParameter(ge=1, description="The number of the run's pool, which counts from 1.")]
_PageNumber = Annotated[int, Query(alias="page", ge=1, description="The first page has the newest ones.")]
_Origin = Annotated[
    str,
    Query(
        pattern=r"^https?://([A-Za-z0-9._-]{1,253}|\[[0-9a-f:]{2,39}\])(:[0-9]{1,5})?$",
        description="The scheme, host and port at which the visitor reaches this coordinator.",
    ),
]
_WorkerId = Annotated[
    str | None,
    Query(
        pattern=r"^[0-9]{1,3}-[0-9]{1,9}$",
        description="The numbers of the slot and the lease whose metrics are wanted, such as `3-1`.",
    ),
]
_SearchQuery = Annotated[
    str,
    Query(
        pattern=r"^[^\x00-\x1f]{1,100}$",
        description="A name, or the whole or shortened id of an account, a case, a job or a job's transaction.",
    ),
]
_Address = Annotated[str, PathParameter(pattern=r"^0x[0-9a-fA-F]{40}$", description="The account's address.")]
_CaseId = Annotated[
    str,
    PathParameter(
        pattern=r"^([0-9a-f]{64}|[1-9][0-9]{0,14}-[1-9][0-9]{0,2})$",
        description="The id of a case, or the numbers of a job and of its finding, such as `7-1`.",
    ),
]


@router.get("/api/market", response_model=MarketView)
async def get_market(page: _PageDep, coordinator: CoordinatorDep) -> Response:
    """Return the network's terms, its machines and compute classes, the newest jobs, and the leaderboard."""
    listings = await coordinator.directory.get_listings()
    open_jobs = await coordinator.directory.open_jobs.get()
    # The cache is not thread-safe, so read it here and not in `build`.
    jobs = [coordinator.chain.peek_job(job_id) for job_id in open_jobs.jobs]

    def build() -> MarketView:
        return page.reader.read_market(listings, [job for job in jobs if job is not None])

    return await page.market_cache.get_response("market", build)


@router.get("/api/join", responses=errors(422))
async def get_join_commands(origin: _Origin, coordinator: CoordinatorDep) -> JoinView:
    """Return the shell commands that install the client and join this network."""
    release = build_wheel().release
    try:
        return build_join_view(coordinator.chain.client.network, release, origin)
    except ValueError:
        raise HTTPException(422, f"the origin {origin} has an invalid host") from None


@router.get("/api/runs", response_model=list[RunSummary])
async def list_runs(page: _PageDep) -> Response:
    """Return the open or recently ended runs with the most pledged money."""
    return await page.market_cache.get_response("runs", page.reader.read_runs)


@router.get("/api/runs/{pool}", response_model=RunDetailView, responses=errors(404, 422))
async def get_run(pool: _PoolNumber, page: _PageDep, coordinator: CoordinatorDep) -> Response:
    """Return a run's proposal, funding, prices and job."""
    listings = await coordinator.directory.get_listings()
    return await page.run_cache.get_response(pool, partial(page.reader.read_run, pool, listings))


@router.get("/api/jobs", response_model=JobListView, responses=errors(404, 422))
async def list_jobs(page: _PageDep, number: _PageNumber = 1) -> Response:
    """Return one page of all jobs."""
    return await page.job_cache.get_response(("page", number), partial(page.reader.read_jobs, number))


@router.get("/api/jobs/{number}", response_model=JobDetailView, responses=errors(404, 422))
async def get_job(number: _JobNumber, page: _PageDep, worker: _WorkerId = None) -> Response:
    """Return a job's progress, throughput, audits, workers and events, with the metrics of one worker."""
    lease = None if worker is None else LeaseId(*map(int, worker.split("-")))
    cache = page.job_cache if lease is None else page.worker_cache
    return await cache.get_response((number, lease), partial(page.reader.read_job, number, lease))


@router.get("/api/accounts/{address}", response_model=AccountView, responses=errors(422))
async def get_account(address: _Address, page: _PageDep) -> Response:
    """Return an account's machine, earnings, stake and jobs."""
    address = to_checksum_address(address)
    return await page.account_cache.get_response(address, partial(page.reader.read_account, address))


@router.get("/api/accounts/{address}/pools", response_model=AccountPoolsView, responses=errors(422))
async def list_account_pools(address: _Address, page: _PageDep, number: _PageNumber = 1) -> Response:
    """Return the pools that an account has organized or backed, among one page of all pools."""
    address = to_checksum_address(address)
    read = partial(page.reader.read_account_pools, address, number)
    return await page.pledge_cache.get_response((address, number), read)


@router.get("/api/cases/{case_id}", response_model=CaseView, responses=errors(404, 422))
async def get_case(case_id: _CaseId, page: _PageDep) -> Response:
    """Return a case, or a finding that has not been reported."""
    if "-" in case_id:
        job_number, finding_number = map(int, case_id.split("-"))
        read = partial(page.reader.read_finding, job_number, finding_number)
    else:
        read = partial(page.reader.read_case, case_id)
    return await page.case_cache.get_response(case_id, read)


@router.get("/api/search", response_model=SearchView, responses=errors(422))
async def search(query: _SearchQuery, page: _PageDep) -> Response:
    """Return the accounts, cases, jobs and runs that have an id or a name."""
    return await page.search_cache.get_response(query, partial(page.reader.search, query))


@router.get("/", response_class=HTMLResponse)
async def get_index() -> FileResponse:
    """Return the web page, which loads its scripts and styles from `/static`."""
    return FileResponse(STATIC / "index.html")
