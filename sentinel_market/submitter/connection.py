"""What a `Client` shares with its handles: the chain, the coordinator, the key and the local copies of jobs."""

import logging
from contextlib import ExitStack, closing
from functools import cached_property
from getpass import getpass

from sentinel_market.network.chain import submitter
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.identity import require_submitter
from sentinel_market.network.keys.keystore import Identity, Keystore
from sentinel_market.network.manifest import network_in_use
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.submitter.following.books import describe_refund
from sentinel_market.submitter.posting.store import JobStore
from sentinel_market.utils.settings import Settings

log = logging.getLogger(__name__)


class Connection:
    """One identity's access to a network. Connections and the key are opened lazily, so a quote needs no password.

    Attributes:
        store: This machine's copies of job files and data.
        awaiting_refund: The ids of the jobs that `Client.post` has closed, and whose refunds were not due yet.
    """

    def __init__(self, key_name: str, settings: Settings) -> None:
        self.settings = settings
        self.store = JobStore(settings.data_dir)
        self.awaiting_refund: set[str] = set()
        self._key_name = key_name
        self._posters: dict[str, str] = {}  # A cache of the account that has posted each job, by the job's id.
        self._cleanup = ExitStack()

    def close(self) -> None:
        """Close the connections, and forget the decrypted key. The next use opens them again."""
        self._cleanup.close()
        for cached_name in ("chain", "coordinator", "identity", "sender", "key"):
            vars(self).pop(cached_name, None)

    @cached_property
    def chain(self) -> ChainClient:
        """A read-only client of the chain."""
        chain = ChainClient.connect(network_in_use(self.settings))
        return self._cleanup.enter_context(closing(chain))

    @cached_property
    def coordinator(self) -> CoordinatorClient:
        """A client of the coordinator. It signs its requests, so its first use unlocks the key."""
        return self._cleanup.enter_context(connect_coordinator(self.chain, self.key))

    @cached_property
    def identity(self) -> Identity:
        """The identity that pays. Raises UserError if there is none, or if there are several."""
        return require_submitter(Keystore(self.settings.keys_dir), self._key_name)

    @cached_property
    def sender(self) -> ChainClient:
        """A client of the chain that signs and sends transactions with the cold key."""
        sender = ChainClient.connect(self.chain.network, key=self.key, journal_dir=self.settings.journal_dir)
        return self._cleanup.enter_context(closing(sender))

    @cached_property
    def key(self) -> SigningKey:
        """The decrypted cold key of the paying account. The first use may ask for the password."""
        name = self.identity.name
        keystore = Keystore(self.settings.keys_dir)
        password = keystore.read_password(name, self.settings.password)
        if password is None:
            password = getpass(f"Password of {name}: ")
        return keystore.open_cold(name, password)

    def is_own(self, job: Job) -> bool:
        """Return whether this identity has posted a job, as its submitter or as an organizer."""
        if job.id not in self._posters:
            self._posters[job.id] = submitter.find_poster(self.chain, job)
        return self._posters[job.id] == self.identity.account

    def collect_refund(self, job: Job) -> None:
        """Collect the refund of a job that is over, and tell its submitter if another refund may follow."""
        submitter.collect_refund(self.sender, job)
        if job.undecided_pay and job.submitter == self.identity.account:
            log.warning(describe_refund(self.sender.market.get_job(job.id)))

    def collect_due_refunds(self) -> None:
        """Collect the refund of each job in `awaiting_refund` that is over."""
        for job_id in list(self.awaiting_refund):
            job = self.chain.market.get_job(job_id)
            if job.is_over:
                self.collect_refund(job)
                self.awaiting_refund.remove(job_id)
