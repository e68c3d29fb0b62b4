"""Read the open runs for the public web page.

Opening a pool costs only gas, so the newest pools may all be spam. The page therefore lists the pools with the most
pledged money. To bound its cost, a refresh reads only the listed pools, and the next few in a cycle through all pools.
"""

from __future__ import annotations

from collections.abc import Sequence
from threading import Lock
from typing import Final

from cachetools import LRUCache, cached
from fastapi import HTTPException

from sentinel_market.coordinator.page.reader import MAX_EVALUATIONS, ViewReader
from sentinel_market.coordinator.page.views.job import list_terms, list_training_settings
from sentinel_market.coordinator.page.views.market import build_leaderboard
from sentinel_market.coordinator.page.views.run import PlanView, PriceView, RunDetailView, RunSummary
from sentinel_market.protocol.costs.review import compare_prices
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.pool import BACKER_LIMITS, Pool
from sentinel_market.utils.amounts import brief_amount, show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import shorten
from sentinel_market.utils.version import PROTOCOL_VERSION

MAX_LISTED: Final = 6
SWEEP_POOLS: Final = 20
_RECENT_SECONDS: Final = 7 * 86_400
_MAX_WORKERS: Final = 100


class RunReader(ViewReader):
    """Also builds the views of open runs. Only one thread at a time may call `read_runs`."""

    _listed: Sequence[int] = ()
    _unswept: Sequence[int] = ()

    def read_runs(self) -> list[RunSummary]:
        """Return the open or recently ended runs with the most pledged money.

        A call reads the pools that are listed, and the next SWEEP_POOLS of a sweep over all pools.
        """
        numbers = range(self._chain.pools.pool_count(), 0, -1)
        sweep = self._unswept or numbers
        candidates = {*self._listed, *sweep[:SWEEP_POOLS]}
        # A reorganization of the chain can remove a pool.
        pools = [self._chain.pools.get_pool(number) for number in candidates if number in numbers]
        ranked = sorted(filter(_is_current, pools), key=lambda pool: (-pool.pledged, pool.number))
        runs = []
        for pool in ranked:
            run = self._summarize_run(pool)
            if not run.problem:
                runs.append(run)
            if len(runs) == MAX_LISTED:
                break
        self._listed = [run.number for run in runs]
        self._unswept = sweep[SWEEP_POOLS:]
        return runs

    def read_run(self, number: int, listings: Sequence[Listing]) -> RunDetailView:
        """Return the view of the run that a pool pays for."""
        chain = self._chain
        try:
            pool = chain.pools.get_pool(number)
        except ConfigError:
            raise HTTPException(404, "there is no pool with this number") from None
        job = pool.job
        terms = pool.terms
        network = chain.network
        spec, _, problem = self._read_opening(pool)
        prices = []
        if spec and not problem:
            prices = compare_prices(
                pool, spec, listings, gas_price=network.gas_price, storage_price=network.storage_price
            )
        leaders = self._history.list_leaders(job_id=job.id, limit=_MAX_WORKERS) if job else []
        record = chain.market.newest_record(job) if job and job.recorded_steps else None
        return RunDetailView(
            summary=self._summarize_run(pool),
            organizer=pool.organizer,
            min_pledge=brief_amount(pool.min_pledge, is_needed=True),
            terms=list_terms(terms),
            verifiers=terms.verifiers,
            threshold=terms.threshold,
            prices=[
                PriceView(
                    name=price.name,
                    offered=show_amount(price.offered),
                    usual=show_amount(price.usual),
                    is_high=price.is_high,
                    is_refundable=price.is_refundable,
                )
                for price in prices
            ],
            fee_bps=self._fee_bps,
            limits=BACKER_LIMITS,
            job=self.read_job(job.number) if job else None,
            workers=build_leaderboard(leaders),
            checkpoint=record.checkpoint if record else None,
            names=self._find_names([pool.organizer, *terms.verifiers, *(leader.account for leader in leaders)]),
        )

    def _summarize_run(self, pool: Pool) -> RunSummary:
        spec, plan, problem = self._read_opening(pool)
        job = pool.job
        points = self._database.progress.list_validation_points(job, MAX_EVALUATIONS) if job else []
        return RunSummary(
            number=pool.number,
            state=pool.state,
            problem=problem,
            plan=plan,
            pledged=show_amount(pool.pledged),
            target=show_amount(pool.target),
            percent=100 * pool.pledged // pool.target,
            num_backers=pool.num_backers,
            closes_at=pool.closes_at,
            job=self._summarize(job, spec) if job else None,
            loss=points[-1].value if points else None,
            num_workers=len(job.holders) if job else 0,
        )

    @cached(LRUCache(128), key=lambda self, pool: (self, pool.number, pool.opened_block), lock=Lock())
    def _read_opening(self, pool: Pool) -> tuple[JobSpec | None, PlanView | None, str]:
        """Return a pool's job file, its plan, and its problem or "". They never change."""
        try:
            spec, proposal = self._chain.pools.read_proposal(pool)
        except ConfigError as error:
            return None, None, shorten(str(error))
        plan = PlanView(
            proposal=proposal,
            model=shorten(spec.model.name),
            steps=pool.terms.steps,
            step_tokens=spec.step_tokens,
            stages=pool.terms.stages,
            replicas=pool.terms.replicas,
            min_replicas=spec.min_replicas,
            settings=list_training_settings(spec),
        )
        if spec.version != PROTOCOL_VERSION:
            return spec, plan, f"this network no longer trains jobs of protocol version {spec.version}"
        return spec, plan, ""


def _is_current(pool: Pool) -> bool:
    """Return whether a pool is open, or has recently ended with a model."""
    if pool.job and pool.state == "ended":
        return pool.job.recorded_steps > 0 and pool.time - pool.job.retained_from < _RECENT_SECONDS
    return pool.state != "expired"
