"""Read the open runs for the public web page.

Opening a pool costs only gas, so the newest pools may all be spam. The page therefore lists the pools with the most
pledged money. To bound its cost, a refresh reads only the listed pools, and the next few in a cycle through all pools.
"""

import math
from collections import Counter
from collections.abc import Sequence
from threading import Lock
from typing import Final

from cachetools import LRUCache, TTLCache, cached
from fastapi import HTTPException

from sentinel_market.coordinator.page.reader import ViewReader
from sentinel_market.coordinator.page.views.account import AccountPoolsView, AccountPoolView, build_pool_row
from sentinel_market.coordinator.page.views.job import (
    describe_coverage,
    list_terms,
    list_training_settings,
    sum_pay,
)
from sentinel_market.coordinator.page.views.market import build_leaderboard
from sentinel_market.coordinator.page.views.needs import NEEDS_NOTE, describe_hourly_pay, list_needs
from sentinel_market.coordinator.page.views.run import (
    GenerationView,
    PlanView,
    PriceView,
    RunDetailView,
    RunSummary,
    TextView,
    build_chain_view,
)
from sentinel_market.coordinator.page.views.successors import RunCurves, RunJobView, join_curves, list_books
from sentinel_market.protocol.costs.review import compare_prices, list_price_warnings, pool_needs_judges
from sentinel_market.protocol.history import Leader
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.messages import GENERATION_PROMPTS
from sentinel_market.protocol.pool import Pledge, Pool, describe_architecture, list_backer_limits
from sentinel_market.protocol.verdict import is_trusted
from sentinel_market.utils.amounts import brief_amount, show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import shorten
from sentinel_market.utils.version import PROTOCOL_VERSION
from sentinel_market.verification.report import find_record

MAX_LISTED: Final = 6
SWEEP_POOLS: Final = 20
POOLS_PER_PAGE: Final = 20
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
            run = self._summarize_run(pool, self._place_jobs(_list_jobs(pool)))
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
        confirmed_block = chain.confirmed_block()  # A later read could confirm a pool that has replaced this one.
        try:
            pool = chain.pools.get_pool(number)
        except ConfigError:
            raise HTTPException(404, "there is no pool with this number") from None
        jobs = _list_jobs(pool)
        job = jobs[-1] if jobs else None
        terms = job.terms if job else pool.terms  # A successor can have another verifier, or another stake.
        network = chain.network
        spec, _, problem = self._read_opening(pool)
        prices = []
        if spec and not problem:
            prices = compare_prices(
                pool, spec, listings, gas_price=network.gas_price, storage_price=network.storage_price
            )
        leaders = self._sum_leaders(jobs)
        rows = self._place_jobs(jobs)
        start_fee = show_amount(terms.start_fee)
        return RunDetailView(
            summary=self._summarize_run(pool, rows),
            address=pool.account,
            is_confirmed=pool.opened_block <= confirmed_block,
            organizer=pool.organizer,
            missing=brief_amount(pool.missing, is_needed=True),
            min_pledge=brief_amount(pool.min_pledge, is_needed=True),
            terms=list_terms(terms),
            verifier=terms.verifier,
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
            needs=self._list_needs(pool),
            needs_note=NEEDS_NOTE,
            generation=self._read_generation(jobs, rows),
            limits=(
                *list_backer_limits(pool),
                f"Once a job is accepted, a start fee of {start_fee} is never refunded.",
            ),
            warnings=list_price_warnings(prices),
            chain=build_chain_view(network),
            waits_until=pool.continuing_ends_at or pool.posting_ends_at,
            has_refunds=self._has_refunds(pool),
            jobs=rows,
            curves=self._read_curves(jobs, rows),
            books=list_books(pool, self._fee_bps),
            pay=sum_pay(pool.jobs, pool.terms.price),
            job=self.read_job(job.number) if job else None,
            workers=build_leaderboard(leaders),
            checkpoint=self._find_checkpoint(job) if job and any(row.kept_steps for row in rows) else None,
            names=self._find_names([pool.organizer, terms.verifier, *(leader.account for leader in leaders)]),
        )

    def read_account_pools(self, address: str, page: int) -> AccountPoolsView:
        """Return the pools that a checksummed address has organized or backed, among one page of all pools.

        No contract lists an account's pools, so we ask each pool of the page. The page bounds these reads of the chain.
        """
        pools = self._chain.pools
        numbers = range(pools.pool_count(), 0, -1)
        # The contract forgets a pledge that was taken back, so only the index has it.
        payouts = self._history.sum_pool_refunds(address)
        rows = []
        for number in numbers[(page - 1) * POOLS_PER_PAGE : page * POOLS_PER_PAGE]:
            pledge = pools.get_pledge(number, address)
            pool_address, organizer = self._read_addresses(number)
            if pledge.amount or pool_address in payouts or organizer == address:
                paid_out = payouts.get(pool_address, 0)
                rows.append(self._read_pool_row(pools.get_pool(number), pledge, address, paid_out=paid_out))
        return AccountPoolsView(pools=rows, page=page, num_pages=max(1, math.ceil(len(numbers) / POOLS_PER_PAGE)))

    def _read_pool_row(self, pool: Pool, pledge: Pledge, address: str, *, paid_out: int) -> AccountPoolView:
        if pool.missing and not pledge.amount:  # An unfilled pool also forgets a pledge that it refunds after expiring.
            refund = self._history.sum_pool_refunds_since(address, pool.account, pool.closes_at)
            pledge = Pledge(backer=address, amount=refund, refunded=refund, settled=True)
        job = next(iter(self._summarize_all(_list_jobs(pool)[-1:])), None)
        return build_pool_row(pool, pledge, address, job=job, paid_out=paid_out, due=self._compute_due(pool, pledge))

    def _compute_due(self, pool: Pool, pledge: Pledge) -> int:
        """Return what a pool that has ended or expired owes to a backer now, like the contract's `_bookShare`."""
        if pool.state not in ("ended", "expired") or pledge.settled or not pledge.amount:
            return 0
        if pool.missing:
            return pledge.amount
        balance, _ = self._chain.pools.quote_successor(pool.number)
        unsettled = [other for other in self._chain.pools.list_pledges(pool.number) if not other.settled]
        if pledge not in unsettled:  # The backer has taken a refund between the reads.
            return 0
        shared = balance + sum(other.refunded for other in unsettled)
        return shared * pledge.amount // sum(other.amount for other in unsettled) - pledge.refunded

    # The entries expire, because a reorganization of the chain can give a number to another pool.
    @cached(TTLCache(1024, ttl=3600), lock=Lock())
    def _read_addresses(self, number: int) -> tuple[str, str]:
        """Return the addresses of a pool and of its organizer."""
        pool = self._chain.pools.get_pool(number)
        return pool.account, pool.organizer

    def _has_refunds(self, pool: Pool) -> bool:
        if pool.missing:
            return pool.pledged > 0
        # The contract has no getter for the money that is left, but a successor's quote begins with that amount.
        return pool.state in ("ended", "expired") and self._chain.pools.quote_successor(pool.number)[0] > 0

    def _list_needs(self, pool: Pool) -> list[tuple[str, str]]:
        spec, plan, problem = self._read_opening(pool)
        if spec is None or plan is None or problem:
            return []
        job = pool.last_accepted  # A successor may have another stake.
        terms = job.terms if job else pool.terms
        recorded_at = self._find_record_time(job) if job else 0
        hourly_pay = describe_hourly_pay(spec, terms.price, job=job, recorded_at=recorded_at)
        return list_needs(spec, terms, plan.proposal.worker, hourly_pay)

    def _list_tainted_predecessors(self, job: Job, pool: Pool) -> list[Job]:
        jobs = [*(earlier for earlier in pool.jobs if earlier.number < job.number), job]
        return self._list_tainting_jobs(jobs, self._place_jobs(jobs)) if len(jobs) > 1 else []

    def _list_tainting_jobs(self, jobs: Sequence[Job], rows: Sequence[RunJobView]) -> list[Job]:
        """Return the earlier jobs of which the last job's model has a suspect update."""
        tainting = []
        for job, row in zip(jobs[:-1], rows[:-1], strict=True):
            last_kept = find_record(self._list_steps_until_suspect(job), row.kept_steps)
            if job.payroll.false_updates and not is_trusted(job.payroll, last_kept):
                tainting.append(job)
        return tainting

    def _read_generation(self, jobs: Sequence[Job], rows: Sequence[RunJobView]) -> GenerationView | None:
        """Return the newest texts whose checkpoint no successor has discarded."""
        for job, row in zip(reversed(jobs), reversed(rows), strict=True):
            if not row.kept_steps and job is not jobs[-1]:
                continue
            message = self._database.progress.get_newest_generation(job.id, max_steps=row.kept_steps)
            if message is not None:
                pairs = zip(GENERATION_PROMPTS, message.completions, strict=True)
                texts = [TextView(prompt=prompt, completion=completion) for prompt, completion in pairs]
                return GenerationView(job=job.number, steps=message.steps, verifier=job.terms.verifier, texts=texts)
        return None

    def _summarize_run(self, pool: Pool, rows: Sequence[RunJobView]) -> RunSummary:
        _, plan, problem = self._read_opening(pool)
        jobs = _list_jobs(pool)
        job = jobs[-1] if jobs else None
        newest = rows[-1] if rows else None
        points = self._list_points(job) if job else []
        tainting = self._list_tainting_jobs(jobs, rows)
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
            job=self._summarize(job, self._history.get_spec(job.id), tainting) if job else None,
            trained_steps=newest.first_step + newest.kept_steps if newest else 0,
            planned_steps=newest.first_step + newest.summary.steps if newest else pool.terms.steps,
            loss=points[-1].loss if points else None,
            num_workers=len(job.holders) if job else 0,
        )

    def _place_jobs(self, jobs: Sequence[Job]) -> list[RunJobView]:
        """Return where each job starts in the run, and how many of its steps the newest model has."""
        specs = [self._history.get_spec(job.id) for job in jobs]
        first_steps = []
        end = 0
        for job, spec in zip(jobs, specs, strict=True):
            # Until its acceptance, a job file is only the organizer's claim.
            first_step = spec.start.steps - specs[0].start.steps if spec and specs[0] and job.is_accepted else end
            first_steps.append(first_step)
            end = first_step + job.recorded_steps

        # Walk from the newest job to the one that has trained its start, and so on. `kept_until` is that start's step.
        rows = []
        kept_until = end
        checkpoint = ""
        for index in reversed(range(len(jobs))):
            job, spec, first_step = jobs[index], specs[index], first_steps[index]
            is_ancestor = first_step < kept_until <= first_step + job.recorded_steps
            is_repeated = any(kept_until <= first_steps[other] + jobs[other].recorded_steps for other in range(index))
            if is_ancestor and is_repeated and checkpoint:  # Several jobs have trained that step.
                is_ancestor = self._has_recorded(job, checkpoint)
            rows.append(
                RunJobView(
                    summary=self._summarize(job, spec),
                    posted_at=job.posted_at,
                    first_step=first_step,
                    kept_steps=kept_until - first_step if is_ancestor else 0,
                    learning_rate=spec.training.learning_rate if spec else None,
                )
            )
            if is_ancestor or index == len(jobs) - 1:
                kept_until = first_step
                checkpoint = spec.start.checkpoint if spec and job.is_accepted else ""
        return rows[::-1]

    @cached(LRUCache(1024), key=lambda self, job, checkpoint: (self, job.newest_record, checkpoint), lock=Lock())
    def _has_recorded(self, job: Job, checkpoint: str) -> bool:
        return any(record.checkpoint == checkpoint for record in self._chain.market.iter_records(job))

    def _find_checkpoint(self, job: Job) -> str | None:
        """Return the digest of a job's newest checkpoint. Before its first step, that is its start."""
        if job.recorded_steps:
            record = self._chain.market.newest_record(job)
            return record.checkpoint if record else None
        spec = self._history.get_spec(job.id)
        return spec.start.checkpoint if spec and job.is_accepted else None

    def _read_curves(self, jobs: Sequence[Job], rows: Sequence[RunJobView]) -> RunCurves:
        training = [self._read_training_curve(job) for job in jobs]
        validation = [self._thin_validation_curve(self._list_points(job)) for job in jobs]
        return join_curves(rows, training, validation)

    def _sum_leaders(self, jobs: Sequence[Job]) -> list[Leader]:
        earned: Counter[str] = Counter()
        steps: Counter[str] = Counter()
        for job in jobs:
            # A top earner of the run may rank much lower in one of its jobs.
            for leader in self._history.list_leaders(job_id=job.id, limit=10 * _MAX_WORKERS):
                earned[leader.account] += leader.earned
                steps[leader.account] += leader.steps
        ranked = earned.most_common(_MAX_WORKERS)
        return [Leader(account=account, earned=amount, steps=steps[account]) for account, amount in ranked]

    @cached(LRUCache(128), key=lambda self, pool: (self, _identify_opening(pool), pool.state), lock=Lock())
    def _read_opening(self, pool: Pool) -> tuple[JobSpec | None, PlanView | None, str]:
        """Return a pool's job file, its plan, and the problem that keeps it from training, or ""."""
        try:
            spec, proposal = self._chain.pools.read_proposal(pool)
        except ConfigError as error:
            return None, None, shorten(str(error))
        plan = PlanView(
            proposal=proposal,
            model=shorten(spec.model.name) if spec.model.is_pretrained else "",
            architecture=describe_architecture(spec.model),
            steps=pool.terms.steps,
            step_tokens=spec.step_tokens,
            validation_coverage=describe_coverage(spec),
            stages=pool.terms.stages,
            replicas=pool.terms.replicas,
            min_replicas=spec.min_replicas,
            settings=list_training_settings(spec),
        )
        if pool.state == "ended" and pool.last_accepted:  # It has trained, under the rules of its time.
            return spec, plan, ""
        if spec.version != PROTOCOL_VERSION:
            return spec, plan, f"this network no longer trains jobs of protocol version {spec.version}"
        if pool_needs_judges(spec) and not all(map(self._chain.network.slashes_in, spec.classes)):
            return spec, plan, "the verifier would refuse it, because this network does not slash in its compute class"
        return spec, plan, ""


def _identify_opening(pool: Pool) -> tuple[int, int, str, str]:
    """Return a key for a pool's opening. A reorganization can give its number and its block to another pool."""
    return pool.number, pool.opened_block, pool.organizer, pool.terms.job_file


def _list_jobs(pool: Pool) -> tuple[Job, ...]:
    """Return the jobs to show, oldest first. A rejected successor must not hide the job that has the model."""
    return pool.accepted_jobs if pool.state in ("interrupted", "ended") else pool.jobs


def _is_current(pool: Pool) -> bool:
    """Return whether a pool is open, or has recently ended with a model."""
    if pool.last_accepted and pool.state == "ended":
        has_model = any(job.recorded_steps for job in pool.jobs)
        return has_model and pool.time - pool.last_accepted.retained_from < _RECENT_SECONDS
    return pool.state != "expired"
