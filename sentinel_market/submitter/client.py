"""`Client`, which posts a training job on a network, follows it, and collects its result.

The user is a job's submitter. The client talks to the chain, which holds the budget in escrow, and to the coordinator,
which stores the job file, the data and the checkpoints. Amounts are in base units.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import cached_property
from getpass import getpass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Self

from sentinel_market.network.chain import submitter
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.funds import has_open_job, require_funds
from sentinel_market.network.identity import choose_submitter
from sentinel_market.network.keys.keystore import Identity, Keystore
from sentinel_market.network.manifest import network_in_use
from sentinel_market.network.stalls import BlockClock, StallWatch
from sentinel_market.network.transport.client import CoordinatorClient, RequestRefusedError
from sentinel_market.network.transport.progress import show_transfer
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.pool import Pool
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.protocol.status import SeenStatus
from sentinel_market.submitter import transfers
from sentinel_market.submitter.answering_folder import AnsweringFolder
from sentinel_market.submitter.backing import PoolReview, close_if_stalled, review_pool
from sentinel_market.submitter.books import describe_pool, describe_refund
from sentinel_market.submitter.cost import Cost, read_cost
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.progress import (
    JobProgress,
    PaceReader,
    SampleReader,
    awaits_last_loss,
    describe_refusals,
    find_absent_verifiers,
    is_refused,
    read_progress,
)
from sentinel_market.submitter.pull import download_checkpoint, pull_result
from sentinel_market.submitter.quoting.opening import require_lasting_checkpoint
from sentinel_market.submitter.quoting.pricing import terms_to_post
from sentinel_market.submitter.quoting.quote import EarlierJob, Quote, make_quote, quote_continuation
from sentinel_market.submitter.quoting.request import MarketState
from sentinel_market.submitter.quoting.verifiers import order_by_load
from sentinel_market.submitter.receipt import read_receipt
from sentinel_market.submitter.store import JobStore
from sentinel_market.submitter.tokenizer import fetch_sources
from sentinel_market.train.data.loading.sources import Data
from sentinel_market.train.keywords import require_model_name
from sentinel_market.train.output.curve import CurvePoint, read_curves
from sentinel_market.train.output.record import RunRecord, RunSources
from sentinel_market.train.planning.continuation import read_earlier_run, require_unchanged_base
from sentinel_market.train.planning.prepare import prepare_run, with_base_digest
from sentinel_market.utils.amounts import parse_amount, show_amount
from sentinel_market.utils.errors import (
    ChainUnavailableError,
    ConfigError,
    CoordinatorUnavailableError,
    DivergedError,
    FatalError,
    RecoverableError,
    UserError,
)
from sentinel_market.utils.files import expand_path
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.settings import PasswordSource, Settings, load_settings
from sentinel_market.utils.text import short_address

log = logging.getLogger(__name__)
_UNKNOWN_TEMPLATE: Final = (
    "This machine does not know the job's chat template and system message. "
    "To keep them, pass the chat_template.jinja of its result with --chat-template."
)

_CHECK_FILES_SECONDS: Final = 10
_FOLLOW_RETRY_SECONDS: Final = 10
"""`follow` retries a read of the chain only this long, because the screen shows stale progress meanwhile."""
_JOBS_FOR_LOAD: Final = 50
"""The load of a verifier is counted in this many of the newest jobs."""


class JobRefusedError(ConfigError):
    """The verifiers have refused a job, or did not answer in time. The message gives their reasons."""


class Client:
    """Quotes, posts, follows and collects training jobs on a network. Close it, or use it as a context manager.

    Example:
        ```python
        with Client() as client:
            quote = client.quote("HuggingFaceTB/SmolLM2-135M-Instruct", "chat.jsonl", Options(budget="5"))
            print(quote)
            number = client.post(quote)
            for progress in client.follow(number):
                print(progress)
            client.result(number, "my-model")
        ```

    Errors come from `sentinel_market.utils.errors`. A `UserError`, such as `ConfigError`, says what to change. After a
    `RecoverableError`, which any method that uses the network can raise, another try may succeed. Only a job's parties
    can read its progress and its model. Any other identity gets a `ConfigError`.

    Args:
        key: The name of the identity (an account with its keys) that pays. It may be left out if there is only one.
        settings: The home folder, the network and the password. By default they are read from the environment.
        answer_from: A GRPO job's answering folder from another machine. The client then follows that job with the
            folder's key, and needs no identity.
    """

    def __init__(
        self, key: str = "", settings: Settings | None = None, *, answer_from: str | Path | None = None
    ) -> None:
        self._key_name = key
        self._settings = settings or load_settings()
        self._moved_folder = AnsweringFolder(expand_path(answer_from)) if answer_from else None
        self._store = self._moved_folder or JobStore(self._settings.data_dir)
        self._posted_code: dict[int, dict[str, Any]] = {}
        self._histories: dict[int, JobHistory] = {}
        self._start_blobs: dict[str, tuple[Blob, ...]] = {}
        self._shard_uploads: dict[int, transfers.ShardUpload] = {}
        self._awaiting_refund: set[str] = set()
        self._posters: dict[str, str] = {}
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Jobs on a network keep running, but a GRPO job waits for `follow`."""
        self._cleanup.close()
        self._histories.clear()
        for name in ("chain", "coordinator", "identity", "_key", "_sender"):
            vars(self).pop(name, None)

    @cached_property
    def chain(self) -> ChainClient:
        """A read-only client of the chain."""
        return self._cleanup.enter_context(closing(ChainClient.connect(network_in_use(self._settings))))

    @cached_property
    def coordinator(self) -> CoordinatorClient:
        """A client of the coordinator. It signs its requests, so its first use unlocks the key."""
        key = self._moved_folder.read_key() if self._moved_folder else self._key
        return self._cleanup.enter_context(connect_coordinator(self.chain, key))

    @cached_property
    def identity(self) -> Identity:
        """The identity that pays. Raises UserError if there is none, or if there are several."""
        keystore = Keystore(self._settings.keys_dir)
        name = self._key_name or choose_submitter(keystore)
        if not self._key_name and not keystore.has(name):
            raise ConfigError(
                f"there is no key in {self._settings.home}; create one with `sentinel key new NAME`, or set "
                "SENTINEL_HOME to the home with the key that has posted or backed the job"
            )
        return keystore.get(name)

    def use_password(self, password: str) -> None:
        """Set the password of the key. Without a password from here or the settings, the client asks on the terminal.

        Args:
            password: The password of the identity that pays.
        """
        self._settings = replace(self._settings, password=PasswordSource(value=password))

    def quote(self, model: str | Path, data: Data, options: Options | None = None, *, dry_run: bool = False) -> Quote:
        """Tokenize the data, and plan a job with its price and time. No weights are downloaded, and nothing is paid.

        Args:
            model: The name of a model on the Hugging Face hub, or a folder.
            data: A path, the name of a data set on the hub, a list of dicts, a `datasets.Dataset` or a `DatasetDict`.
            options: The settings that should differ from the defaults.
            dry_run: Estimate a large dataset from a sample. Such a quote cannot be posted.

        Returns:
            The quote. Print it to see the data, the machines, the time and the price.

        Raises:
            UserError: The model or the data cannot be used, or the job cannot run. The message says what would help.
        """
        options = options or Options()
        market = self._read_market()
        adapter = None
        if options.adapter and options.adapter.isdecimal():
            history = self.history(int(options.adapter))
            adapter = transfers.fetch_adapter(history)
            source = self._store.read_source(history.spec.train_spec)
            if source:
                adapter = replace(adapter, chat_template=source.saved_template)
            elif not options.chat_template:
                adapter = replace(adapter, warnings=(*adapter.warnings, _UNKNOWN_TEMPLATE))
            # Workers read the adapter, so by default the new job allows only the workers that the earlier job allowed.
            options = replace(options, allowed_workers=options.allowed_workers or history.job.terms.allowed_workers)
        return make_quote(
            prepare_run(require_model_name(model), data, options, adapter=adapter, store=self._store, dry_run=dry_run),
            market,
        )

    def quote_continuation(self, earlier: EarlierJob, *, dry_run: bool = False, **changes: Any) -> Quote:
        """Plan a job that continues from a checkpoint, with the same optimizer state and order of the data.

        Args:
            earlier: The checkpoint, from `read_checkpoint` or `fetch_checkpoint`.
            dry_run: See `quote`.
            **changes: The options that should differ from the earlier job. By default its remaining steps are done.
                `data` or `seq_len` begins a second stage, which reads first what no earlier stage has read.

        Returns:
            The quote of the new job.

        Raises:
            UserError: No steps remain, an option changes the model, or the job cannot run.
        """
        quote = quote_continuation(earlier, changes, self._read_market(), dry_run=dry_run)
        if dry_run and quote.pool and earlier.job:  # In a real run, `open_pool` checks this.
            require_lasting_checkpoint(earlier.job, earlier.job.time + quote.pool.seconds)
        return quote

    def read_checkpoint(self, folder: str | Path, *, best: bool = False) -> EarlierJob:
        """Read the checkpoint of a result folder. This needs no network.

        Args:
            folder: A folder that `result` wrote.
            best: Take the checkpoint with the best validation result instead of the last one.

        Returns:
            The input of `quote_continuation`.

        Raises:
            ConfigError: The folder is damaged.
        """
        folder = expand_path(folder)
        earlier, receipt = read_earlier_run(folder, self._store, best=best), read_receipt(folder)
        if receipt is None:
            return EarlierJob(**vars(earlier))
        if receipt.spec.train_spec != earlier.spec:
            raise ConfigError(
                f"{folder} was modified after its job; `sentinel model verify {folder}` lists the changes"
            )
        return EarlierJob(**vars(replace(earlier, spec=receipt.spec)), allowed_workers=receipt.allowed_workers)

    def fetch_checkpoint(self, number: int) -> EarlierJob:
        """Find the newest checkpoint of a job on the network, which may be of an earlier protocol.

        A checkpoint that the coordinator stores is neither downloaded nor uploaded: `post` has it copied there.
        The job that continues from it avoids verifiers that are gone. `post` closes the earlier job, if it is yours.

        Args:
            number: The number of the job.

        Returns:
            The input of `quote_continuation`.

        Raises:
            ConfigError: The coordinator has deleted the job's data, and this machine does not know its source. Or the
                base model's folder has changed.
        """
        history = self.history(number)
        spec = history.spec
        job = history.job
        source = self._read_source(history)
        require_unchanged_base(spec.model, source)
        start, blobs = transfers.fetch_start(history)
        data = self._store.read(spec.data.digest)
        with show_transfer(self.coordinator, "Downloading the data", spec.data.size):
            data = data or bytes(self.coordinator.get_blob(job.id, spec.data.digest, max_bytes=spec.data.size) or b"")
        if not data and not source.data:
            raise ConfigError(
                f"the coordinator no longer has the data of job {number}; continue from its result folder"
            )
        statuses = self.coordinator.get_statuses(job.id)
        absent = find_absent_verifiers(job, statuses, contact_seconds=self.chain.network.contact_seconds)
        return EarlierJob(
            spec=spec,
            source=source,
            data=data or None,
            reward_data=self._store.read(spec.data.reward_digest),
            start=start,
            blobs=blobs,
            job=job,
            allowed_workers=job.terms.allowed_workers,
            poster=submitter.find_poster(self.chain, job),
            absent=absent,
        )

    def request_funds(self, quote: Quote) -> None:
        """Make sure that the identity has the budget and gas. On a test network, the faucet tops them up.

        Args:
            quote: The job to pay for.

        Raises:
            ConfigError: Money or gas is missing. The message says what to send to which address.
            CoordinatorUnavailableError: The faucet refuses.
        """
        try:
            require_funds(self.chain, self.identity, money=0 if quote.pool else quote.budget, needs_hot_key=False)
        except (ConfigError, CoordinatorUnavailableError):
            if not self._may_have_paid(quote):
                raise

    def require_startable(self, quote: Quote) -> int | None:
        """Check that the job can be posted, before the user is asked to confirm it. This needs no password.

        Args:
            quote: The job to start.

        Returns:
            The number of the paid job that `post` would take up again, or None if it would pay for a new job.

        Raises:
            ConfigError: The identity has paid for the same job already, or cannot pay.
        """
        if quote.pool:  # Its backers pay, and `open_pool` checks the rest.
            return None
        account = self.identity.account
        if self._store.find_specs(quote.fingerprint):
            unfinished = self._find_unfinished(quote, with_base_digest(quote.spec, quote.source))
            if unfinished:
                return unfinished[0].number
        if self.chain.token.balance_of(account) < quote.budget and not self._may_have_paid(quote):
            self._require_balance(quote)
        return None

    def find_pool(self, quote: Quote) -> Pool | None:
        """Return the pool that this identity has opened for a quote's request, unless that pool has expired.

        Args:
            quote: A job with the option `crowdfund`.
        """
        for spec in self._store.find_specs(quote.fingerprint) if quote.pool else ():
            pool = self.chain.pools.find_opened_pool(self.identity.account, spec.digest())
            if pool and pool.state != "expired":
                return pool
        return None

    def open_pool(self, quote: Quote) -> int:
        """Open the pool of a job with the option `crowdfund`. Its terms and its job file are public from then on.

        If this identity has a pool for the same request already, that pool is returned, with its own terms.

        Args:
            quote: The job that backers are to pay for.

        Returns:
            The number of the pool. Backers need it for `pledge`.

        Raises:
            ConfigError: The quote has no pool, the pool of the same request has paid for its job already, or the
                checkpoint of the earlier job would expire before the pool does.
        """
        _require_whole_quote(quote)
        if quote.pool is None:
            raise ConfigError('this quote has no pool; quote again with the options crowdfund="14d" and title')
        pool = self.find_pool(quote)
        if pool and pool.job and pool.state == "ended":
            raise ConfigError(
                f"pool {pool.number} has paid for an identical job: get its model with `sentinel job pull "
                f"{pool.job.number} FOLDER`. To run it again, use another --name"
            )
        if pool:
            return pool.number
        closes_at = self.chain.head_time() + quote.pool.seconds
        if quote.earlier_job:
            require_lasting_checkpoint(quote.earlier_job, closes_at)
        self._store.save_job(
            quote.spec, quote.source, quote.data, fingerprint=quote.fingerprint, tokenizer=quote.pool.tokenizer
        )
        return self._sender.pools.open(
            terms_to_post(quote.terms, job_file=quote.spec.digest(), now=0),
            quote.spec,
            quote.pool.proposal,
            closes_at=closes_at,
            min_pledge=quote.pool.min_pledge,
        )

    def follow_pool(self, number: int, interval: float = 2.0) -> Iterator[Pool]:
        """Report a pool's funding until it is full. An outage of the network only pauses the reports.

        Args:
            number: The number of the pool.
            interval: The seconds between two reports.

        Raises:
            ConfigError: There is no such pool.
            FatalError: The pool has expired.
        """
        while True:
            with suppress(RecoverableError):
                pool = self.chain.pools.get_pool(number)
                if pool.state == "expired":
                    raise FatalError(describe_pool(pool).rstrip("."))
                yield pool
                if not pool.missing:
                    return
            time.sleep(interval)

    def review_pool(self, number: int) -> PoolReview:
        """Read an open run, and compare its prices with the network's. Print the result before you pledge.

        Args:
            number: The number of the pool.

        Raises:
            ConfigError: There is no such pool, or nobody should fund it.
        """
        return review_pool(self.chain, number)

    def pledge(self, number: int, amount: str) -> int:
        """Back an open run. The warnings of `review_pool` are logged. On a test network, the faucet helps out.

        Args:
            number: The number of the pool.
            amount: A decimal number in the network's currency, such as "12.5". The pool takes only what it lacks.

        Returns:
            What was pledged, in base units.

        Raises:
            ConfigError: The pool is unknown, full or closed, or the amount is wrong. Nothing was sent.
        """
        review = self.review_pool(number)
        try:
            wanted = parse_amount(str(amount))
        except ValueError as error:
            raise ConfigError(str(error)) from None
        taken = review.check_pledge(wanted, earlier=self.chain.pools.get_pledge(number, self.identity.account).amount)
        for warning in review.warnings:
            log.warning(warning)
        require_funds(self.chain, self.identity, money=taken, needs_hot_key=False)
        return self._sender.pools.pledge(review.pool, wanted)

    def refund(self, number: int) -> int:
        """Take a pledge back from a pool that is not full, or get its share of the unspent budget after the job.

        Args:
            number: The number of the pool.

        Returns:
            What has returned to the wallet, in base units.

        Raises:
            UserError: The identity has nothing in the pool, or the pool's job may still need the money.
        """
        return self._sender.pools.refund(self.chain.pools.get_pool(number).number)

    def close_if_stalled(self, number: int) -> str:
        """Close a pool's job that has stalled, so that its backers get their refunds. Any identity may do that.

        The first call notes the job's steps. A call three days later closes the job if it has gained under a thousandth
        of its steps, and otherwise notes them again.

        Args:
            number: The number of the pool.

        Returns:
            Sentences that say what has happened, and what to do next.

        Raises:
            UserError: There is no such pool, or the last note is under three days old.
        """
        return close_if_stalled(self._sender, self.chain.pools.get_pool(number))

    def post(self, quote: Quote, *, wait: bool = True) -> int:
        """Pay the budget, upload the data, and wait until the verifiers have accepted the job.

        It is safe to repeat after a crash. If the job is paid and only its upload is missing, that is finished. If the
        quote continues a job of this identity that is still open, that job is closed first. An open GRPO job of
        the same request is returned, so that `follow` answers it with the code of this quote.

        With the option `crowdfund`, this calls `open_pool`, waits until the pool is full, and lets the pool pay.

        Args:
            quote: The job to post.
            wait: With False, return after the upload. `follow` then reports the acceptance, or raises the refusal.
                It also uploads the shards of a large corpus, for which the job waits up to a day.

        Returns:
            The number of the job, for `follow` and `result`.

        Raises:
            ConfigError: The identity cannot pay, or it has paid for the same request already.
            JobRefusedError: The verifiers did not accept the job. It is closed, and the whole budget is refunded.
            CoordinatorUnavailableError: The job is paid, but its upload failed. Call `post` again, or `close_job`.
        """
        _require_whole_quote(quote)
        spec = with_base_digest(quote.spec, quote.source)
        if self._sender.market.is_posting_job():  # Posting again could pay twice.
            raise ChainUnavailableError("a job that you posted earlier has not been mined yet; try again in a minute")
        paid = self._post_from_pool(quote) if quote.pool else self._find_unfinished(quote, spec)
        if paid:
            job, spec = paid
        else:
            self._close_earlier_job(quote)
            if spec.training.sampling:
                spec = replace(spec, answering_key=AnsweringFolder.create(self._store, quote))
            self._store.save_job(
                spec, quote.source, quote.data, fingerprint=quote.fingerprint, reward_data=quote.reward_data
            )
            job = self._post(quote, spec)
        # A quote has blobs only if the coordinator lacks its checkpoint. They are useless if the job was paid with an
        # older checkpoint, before the earlier job went on. Without blobs, the coordinator copies the job's checkpoint.
        start_blobs = quote.start_blobs if spec.start == quote.spec.start else ()
        start_from = quote.earlier_job.id if quote.earlier_job and not start_blobs else ""
        self._start_blobs[job.id] = start_blobs
        self._posted_code[job.number] = quote.request.options.code
        if not job.is_accepted:
            self._upload(job, [quote.data, *self._read_tokenizer(spec), *start_blobs], spec, start_from=start_from)
        if wait:
            self._await_acceptance(job.number)
        return job.number

    def follow(self, number: int, interval: float = 2.0, **code: Any) -> Iterator[JobProgress]:
        """Report a job's progress until it has ended, and then collect the refund of its unspent budget.

        While the job stands still or the network is down, `JobProgress.wait` has the reason. Leaving the loop does not
        stop the job, unless shards of its data are still to be uploaded. If its verifiers refuse it, it is closed.

        A GRPO job trains only during this loop, which runs its rewards and tools in the calling thread between two
        reports. So keep the loop's body quick. If another process answers the job, this one only watches.

        Args:
            number: The number of the job.
            interval: The seconds between two reports.
            **code: A GRPO job's `rewards`, `environment_factory` and `tools`. They are needed if their files have
                moved, or if another client was given them as Python objects.

        Yields:
            The progress, whether or not it has changed.

        Raises:
            ConfigError: There is no such job, or the identity is not one of its parties.
            JobRefusedError: The verifiers did not accept the job.
            RewardError: The code has failed, and the job is suspended until you follow it with corrected code.
            DivergedError: Training gave NaN or Inf.
            FatalError: Before its last step, the job was closed, reached its deadline, or lost its verifiers.
        """
        code = self._posted_code.get(number, {}) | code
        serve: Callable[[float], object] | None = None
        with ExitStack() as cleanup:

            def pause(seconds: float, job: Job, spec: JobSpec | None) -> None:
                nonlocal serve
                if serve is None and spec and spec.answering_key:
                    folder = self._moved_folder or AnsweringFolder(self._store.answering_folder(spec.answering_key))
                    serve = folder.start_answering(self.chain, job, spec, code=code, cleanup=cleanup)
                if serve:
                    serve(interval)  # A slow report must not shorten the time for answers.
                else:
                    time.sleep(seconds)

            yield from self._follow(number, interval, pause)

    def _follow(
        self, number: int, interval: float, pause: Callable[[float, Job, JobSpec | None], None]
    ) -> Iterator[JobProgress]:
        """Run the loop of `follow`, which calls `pause` between two reports."""
        job = submitter.get_job(self.chain, number)
        progress = JobProgress(steps=job.terms.steps)
        statuses: tuple[SeenStatus, ...] = ()
        spec = self._read_spec(job)
        watch = StallWatch(job, BlockClock(self.chain.network), record_times=self.chain.market.list_record_times(job))
        pace = PaceReader()
        samples = SampleReader(self._store.read, self._store.rollouts_folder(job.id))
        next_file_check = time.monotonic()
        while True:
            next_report = time.monotonic() + interval
            try:
                with self.chain.waiting_at_most(_FOLLOW_RETRY_SECONDS):
                    if time.monotonic() >= next_file_check:
                        job = self.chain.market.get_job(job.id)
                        self._restore_files(job)
                        self._collect_due_refunds()
                        next_file_check = time.monotonic() + _CHECK_FILES_SECONDS
                    # Read the statuses before the chain, so that no status is newer than the job's state.
                    statuses = self.coordinator.get_statuses(job.id)
                    history = self.history(number)
                job, spec = history.job, history.spec
                self._upload_shards(job, spec, seconds=interval)
                progress = read_progress(history, statuses, watch.explain(job, spec, statuses))
                progress = replace(progress, sample=samples.read(history), **dict(pace.read(history, progress)))
                if is_refused(job, statuses) and self._is_own(job):
                    job = self.close_job(number)
                    progress = replace(progress, wait=None)
                is_loss_pending = job.recorded_steps > 0 and awaits_last_loss(job, progress, history.spec)
            except RecoverableError as error:
                self._raise_if_stranger(error, job)
                wait = watch.explain(job, spec, f"Progress is unavailable: {error}")
                progress = replace(progress, wait=wait.text, is_stalled=wait.is_stalled, seconds_left=None)
                is_loss_pending = False
            yield progress
            if job.is_over and not is_loss_pending:
                break
            pause(max(0.0, next_report - time.monotonic()), job, spec)
        self._finish(job, statuses)

    def answering_folder(self, number: int) -> Path | None:
        """Return the folder with which any machine can answer a GRPO job that was posted here, or else None.

        Args:
            number: The number of the job.
        """
        spec = self._read_spec(submitter.get_job(self.chain, number))
        return self._store.answering_folder(spec.answering_key) if spec and spec.answering_key else None

    def is_uploading(self, number: int) -> bool:
        """Return whether a job still needs `follow` to upload shards of its data.

        Args:
            number: The number of a job that this client has followed.
        """
        return number in self._shard_uploads and not self._shard_uploads[number].is_complete

    def describe_pending_refunds(self) -> list[str]:
        """Return a sentence for each job that `post` has closed, and whose remaining budget is still in escrow."""
        return [describe_refund(self.chain.market.get_job(job_id)) for job_id in sorted(self._awaiting_refund)]

    def history(self, number: int) -> JobHistory:
        """Read a job's history: its records, losses, refused steps and slashes.

        Args:
            number: The number of the job.

        Returns:
            The job's history. Later calls refresh and return the same object.

        Raises:
            ConfigError: There is no such job, or the identity is not one of its parties.
        """
        if number not in self._histories:
            job = submitter.get_job(self.chain, number)
            self._histories[number] = JobHistory(self.chain, self.coordinator, job.id, self._read_spec(job))
        history = self._histories[number]
        try:
            history.refresh()
        except RecoverableError as error:
            self._raise_if_stranger(error, history.job)
            raise
        return history

    def download_start(self, number: int) -> Iterator[Blob]:
        """Yield the checkpoint from which a job starts: the blob of each stage, and then the manifest.

        Args:
            number: The number of a job. If it starts from the base model, nothing is yielded.
        """
        history = self.history(number)
        if history.spec.start.checkpoint:
            yield from download_checkpoint(history, 0)

    def read_curves(self, number: int) -> dict[CurvePoint, float]:
        """Return a job's logged metrics so far, by the name of the curve and the step.

        Args:
            number: The number of the job.
        """
        history = self.history(number)
        return read_curves(history.spec, history.metrics, history.validation)

    def cost(self, number: int) -> Cost:
        """Return what the chain has paid for a job so far, split into workers, verifiers, gas and fees.

        Args:
            number: The number of the job.
        """
        return read_cost(self.history(number))

    def result(
        self,
        number: int,
        folder: str | Path,
        *,
        merge: bool = False,
        record: int | None = None,
        base: Path | None = None,
        chat: bool = False,
        chat_template: str = "",
    ) -> RunRecord:
        """Write a job's newest checkpoint to a folder that `transformers` and `peft` load.

        Args:
            number: The number of the job. It does not have to be finished.
            folder: A new or empty folder.
            merge: Write the full model instead of an adapter.
            record: Take the checkpoint of the round record with this number, counted from 1.
            base: A copy of the base model, if that is a folder which has moved or is on another machine.
            chat: Whether the data were chats. The machine that posted the job knows that already.
            chat_template: The job's `--chat-template`, or the path of the `chat_template.jinja` in an earlier result.

        Returns:
            The folder's `run.json`, with the losses and any warnings.

        Raises:
            ConfigError: There is no such checkpoint, the base model is missing, or the folder cannot be written.
            CoordinatorUnavailableError: The coordinator does not answer, or lacks the checkpoint.
        """
        history = self.history(number)
        source = self._read_source(history)
        if not (source.data or chat_template or history.spec.tokenizer):
            log.warning(_UNKNOWN_TEMPLATE)
        model = str(base.resolve()) if base else source.model
        source = replace(source, model=model, chat=chat or bool(chat_template) or source.chat)
        return pull_result(
            history,
            expand_path(folder),
            source=source,
            merge=merge,
            record=record,
            chat_template=chat_template,
            rollouts=self._store.rollouts_folder(history.job.id),
        )

    def close_job(self, number: int) -> Job:
        """Stop a job, and collect the refund. Finished work is still paid.

        Args:
            number: The number of a job that this identity has posted, also from a pool.

        Returns:
            The job as the chain shows it. If it is not `refunded`, it awaits a last record: call this again later.

        Raises:
            ConfigError: There is no such job, or another account has posted it.
        """
        job = submitter.get_job(self.chain, number)
        submitter.require_poster(self.chain, job, self.identity)
        return submitter.close_and_refund(self._sender, job)

    @cached_property
    def _key(self) -> SigningKey:
        """The decrypted key of the paying account. The first use may ask for the password."""
        name = self.identity.name
        password = self._settings.password.read()
        if password is None:
            password = getpass(f"Password of {name}: ")
        return Keystore(self._settings.keys_dir).open_cold(name, password)

    @cached_property
    def _sender(self) -> ChainClient:
        """A client of the chain that signs and sends transactions with the account's key."""
        sender = ChainClient.connect(self.chain.network, key=self._key, journal_dir=self._settings.journal_dir)
        return self._cleanup.enter_context(closing(sender))

    def _read_market(self) -> MarketState:
        """Return the network's limits and prices, its verifiers, and who is online."""
        network = self.chain.network
        account = ""
        with suppress(UserError):  # A quote needs no key.
            account = self.identity.account
        with connect_coordinator(self.chain) as coordinator:
            online = tuple(coordinator.get_listings())
            caps = coordinator.get_caps()
        recent_jobs = submitter.list_newest_jobs(self.chain, _JOBS_FOR_LOAD)
        admitted = order_by_load(self.chain.registry.list_verifiers(), recent_jobs)
        market = MarketState.from_network(network, self.chain.deployment)
        return replace(market, submitter=account, admitted=admitted, online=online, caps=caps)

    def _is_own(self, job: Job) -> bool:
        """Return whether this client has the wallet that has posted a job, as its submitter or as an organizer."""
        if job.id not in self._posters:
            self._posters[job.id] = submitter.find_poster(self.chain, job)
        return self._moved_folder is None and self._posters[job.id] == self.identity.account

    def _raise_if_stranger(self, error: RecoverableError, job: Job) -> None:
        """Raise ConfigError if the cause of an error is that this identity has no role in the job."""
        is_forbidden = isinstance(error, RequestRefusedError) and error.status == HTTPStatus.FORBIDDEN
        if is_forbidden and not self._is_own(job):
            raise ConfigError(
                f"only the parties of job {job.number}, such as its submitter or its backers, can read it; "
                f"name one with --key, or see `sentinel job show {job.number}`"
            ) from None

    def _may_have_paid(self, quote: Quote) -> bool:
        """Return whether to skip the balance check, because the job may be paid already, or a refund may be due."""
        return quote.earlier_job is not None or has_open_job(self.chain, self.identity.account)

    def _find_unfinished(self, quote: Quote, spec: JobSpec) -> tuple[Job, JobSpec] | None:
        """Return the paid job of the same request with its job file, if it still needs its upload or answers.

        The job file may differ from `spec`, because the defaults depend on who is online.

        Raises:
            ConfigError: The request is paid for, and that job needs neither, or allows other workers.
        """
        saved = [
            known for known in self._store.find_specs(quote.fingerprint) if known.model.digest == spec.model.digest
        ]
        specs = {known.digest(): known for known in (spec, *saved)}
        earlier_id = quote.earlier_job.id if quote.earlier_job else None
        paid_jobs = submitter.find_funded_jobs(self.chain, self.identity.account)
        job = next((job for job in paid_jobs if job.terms.job_file in specs and job.id != earlier_id), None)
        if job is None:
            return None
        with connect_coordinator(self.chain) as coordinator:  # Job files are public, so this needs no key.
            is_needed = spec.training.sampling or coordinator.get_job_file(job) is None
        has_start = earlier_id or specs[job.terms.job_file].start == spec.start
        if job.is_closed or not is_needed or not has_start:
            raise ConfigError(
                f"you have already paid for an identical job: see `sentinel job watch {job.number}`, then `sentinel "
                f"job pull {job.number} FOLDER`. To run it again, use another --name"
            )
        if set(job.terms.allowed_workers) != set(quote.terms.allowed_workers):
            raise ConfigError(
                f"job {job.number} is paid for this request, but with other --allow-workers; "
                f"get a refund with `sentinel job close {job.number}`, and try again"
            )
        return job, specs[job.terms.job_file]

    def _post_from_pool(self, quote: Quote) -> tuple[Job, JobSpec]:
        """Wait until a quote's pool is full, and return its job with the job file. The job is posted if need be."""
        pool = next(pool for pool in self.follow_pool(self.open_pool(quote)) if not pool.missing)
        spec, _ = self.chain.pools.read_proposal(pool)
        job_id = self._sender.pools.post_job(pool.number) if pool.job is None or pool.job.is_over else pool.job.id
        return self.chain.market.get_job(job_id), spec

    def _close_earlier_job(self, quote: Quote) -> None:
        """Close the job that a quote continues, if it is this identity's. Its refund is collected when it is due."""
        earlier = quote.earlier_job
        if earlier is None or not self._is_own(earlier):
            return
        if not self.close_job(earlier.number).refunded:
            self._awaiting_refund.add(earlier.id)

    def _collect_due_refunds(self) -> None:
        for job_id in list(self._awaiting_refund):
            job = self.chain.market.get_job(job_id)
            if job.is_over:
                submitter.collect_refund(self._sender, job)
                self._awaiting_refund.remove(job_id)

    def _await_acceptance(self, number: int) -> None:
        for _ in self._follow(number, self.chain.network.poll_seconds, lambda seconds, *_: time.sleep(seconds)):
            history = self._histories.get(number)
            if history is not None and history.job.is_accepted and not self.is_uploading(number):
                return

    def _require_balance(self, quote: Quote) -> None:
        name, account = self.identity.name, self.identity.account
        balance = self.chain.token.balance_of(account)
        if balance < quote.budget:
            way_out = (
                f"run `sentinel network faucet {name}`" if self.chain.network.faucet else f"send more to {account}"
            )
            problem = f"the budget is {show_amount(quote.budget)}, and {name} has {show_amount(balance)}; {way_out}"
            raise ConfigError(". ".join([problem, *self.describe_pending_refunds()]).rstrip("."))

    def _post(self, quote: Quote, spec: JobSpec) -> Job:
        """Pay the budget and create the job on the chain. A random salt tells jobs with equal terms apart."""
        self._require_balance(quote)
        terms = terms_to_post(quote.terms, job_file=spec.digest(), now=self.chain.head_time())
        return self.chain.market.get_job(self._sender.market.post_job(terms, secrets.token_bytes(32)))

    def _upload(self, job: Job, blobs: list[Blob], spec: JobSpec, *, start_from: str) -> None:
        """Upload a paid job's files. If the coordinator refuses them permanently, close the job for a refund."""
        try:
            transfers.upload_with_retries(
                self.coordinator, job.id, blobs, job_file=spec.to_bytes(), start_from=start_from
            )
        except CoordinatorUnavailableError as error:
            if transfers.is_final_refusal(error):
                closed = self.close_job(job.number)
                outcome = "refunded" if closed.refunded else "will be refunded by `sentinel job close`"
                raise ConfigError(f"{error}. Job {job.number} is closed and {outcome}") from None
            raise CoordinatorUnavailableError(
                f"job {job.number} is posted, but its upload failed: {error}. Run the same command again to finish "
                f"the upload, or get a refund with `sentinel job close {job.number}`"
            ) from None

    def _restore_files(self, job: Job) -> None:
        """Upload the job's files again if the coordinator has lost them."""
        job_file = self._store.read(job.terms.job_file)
        if job.has_ended or job_file is None:
            return
        spec = JobSpec.from_bytes(job_file)
        if self.coordinator.has_blob(job.id, spec.data.digest) and self.coordinator.get_job_file(job) is not None:
            return
        blobs = list(self._start_blobs.get(job.id, ()))
        # The first record only accepts the job. From the second record on, the verifiers have a checkpoint.
        needs_start_checkpoint = bool(spec.start.checkpoint) and job.rounds <= 1
        if needs_start_checkpoint and not blobs and not self.coordinator.has_blob(job.id, spec.start.checkpoint):
            # Only the process that posted the job has that checkpoint. Do not upload the job file without it, because
            # verifiers begin as soon as they see the job file.
            raise CoordinatorUnavailableError(
                f"the upload of job {job.number} is not complete; run the command that posted it again"
            )
        data = self._store.read(spec.data.digest)
        if data:
            blobs = [data, *self._read_tokenizer(spec), *blobs]
        log.warning("Job %d: the coordinator lacks the job's files. Uploading them again.", job.number)
        transfers.upload_files(self.coordinator, job.id, blobs, job_file=job_file)

    def _upload_shards(self, job: Job, spec: JobSpec, *, seconds: float) -> None:
        """Spend some seconds on the upload of a job's shards, if it has any and was posted on this machine."""
        if spec.data.shards and job.number not in self._shard_uploads:
            data = self._store.read(spec.data.digest)
            if data:
                self._shard_uploads[job.number] = transfers.ShardUpload(spec, data)
        if job.number in self._shard_uploads and self._is_own(job):
            self._shard_uploads[job.number].advance(self.coordinator, self.chain.market, job, seconds=seconds)

    def _finish(self, job: Job, statuses: Sequence[SeenStatus]) -> None:
        """Take back the rest of the budget, and raise an error with the cause if the job has failed."""
        is_refunded = self._is_own(job)
        if is_refunded:
            try:
                submitter.collect_refund(self._sender, job)
                self._collect_due_refunds()
            except (RecoverableError, UserError) as error:  # The model matters more than the refund, which can wait.
                log.warning("The refund failed (%s). To get it, run `sentinel job close %d`.", error, job.number)
                is_refunded = False
        ended = f"job {job.number} ended after {job.recorded_steps} of {job.terms.steps} steps"
        history = self._histories.get(job.number)
        if history and history.diverged:
            raise DivergedError(
                f"{ended}, because training diverged to NaN or Inf; start again with a lower --learning-rate, or with "
                "--audit all if a worker was slashed"
            )
        if job.recorded_steps == job.terms.steps:
            return
        if job.lacks_verifiers:
            admitted = self.chain.registry.list_verifiers()
            removed = " and ".join(short_address(account) for account in job.terms.verifiers if account not in admitted)
            raise FatalError(
                f"{ended}, because the network's owner removed its verifier {removed}; to resume with another, run "
                f"`sentinel job continue {job.number}`"
            )
        if not job.is_accepted:
            refund = ". The whole budget is refunded" if is_refunded else ""
            raise JobRefusedError(f"job {job.number} was not accepted: {describe_refusals(job, statuses)}{refund}")
        if history and history.failure:
            raise FatalError(f"{ended}, because the verifiers could not continue: {history.failure}")
        if any(seen.status.state == "suspended" for seen in statuses):
            raise FatalError(
                f"{ended}, while it waited for its data or its rewards; resume any recorded steps with "
                "`sentinel job continue`, and keep that command running"
            )
        if job.closes_for_lack_of_workers:
            raise FatalError(f"{ended}, because it had no worker for a day; offer more with --highest-price")
        cause = "reached its deadline" if job.closes_at >= job.terms.deadline else "was closed"
        raise FatalError(f"{ended}, because it {cause}")

    def _read_spec(self, job: Job) -> JobSpec | None:
        job_file = self._store.read(job.terms.job_file)
        return None if job_file is None else JobSpec.from_bytes(job_file)

    def _read_source(self, history: JobHistory) -> RunSources:
        return self._store.read_source(history.spec.train_spec) or fetch_sources(history, self._store.folder)

    def _read_tokenizer(self, spec: JobSpec) -> list[bytes]:
        """Return the blob of a job's tokenizer in a list, or an empty list if the job or this machine has none."""
        blob = spec.tokenizer and self._store.read(spec.tokenizer.digest)
        return [blob] if blob else []


def _require_whole_quote(quote: Quote) -> None:
    if quote.report and quote.report.is_estimate:
        raise ConfigError("this quote has read only a sample of the data; quote again without dry_run")
