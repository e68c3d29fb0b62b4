"""The client of the pools, through which many backers pay for one run. Use it as `ChainClient.pools`."""

from dataclasses import replace

from web3.contract.contract import Contract, ContractEvent, ContractFunction

from sentinel_market.network.chain.abis import ZERO_ADDRESS, bind_in_range, encode_call, load_contract
from sentinel_market.network.chain.contract import ContractClient
from sentinel_market.network.chain.market import Market
from sentinel_market.network.chain.reader import ChainReader
from sentinel_market.network.chain.structs import decode_pool, encode_terms
from sentinel_market.network.chain.token import Token
from sentinel_market.network.chain.transactor import TransactionReceipt, Transactor
from sentinel_market.network.transport.client import parse_job_file
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.protocol.pool import MAX_JOBS, Approval, Pledge, Pool, Proposal, find_unfundable
from sentinel_market.utils.errors import (
    ChainUnavailableError,
    ConfigError,
    MalformedError,
    SpecError,
    TransactionRejectedError,
)


class Pools(ContractClient):
    """The client of contracts/periphery/PoolFactory.sol, and of each `Pool` that the factory has opened."""

    NAME = "PoolFactory"

    def __init__(self, reader: ChainReader, transactor: Transactor, market: Market, *, chain_id: int) -> None:
        super().__init__(reader, transactor)
        self._market = market
        self._chain_id = chain_id

    def pool_count(self) -> int:
        """Return the number of opened pools, which is also the number of the newest."""
        return int(self._reader.call(self.functions.poolCount()))

    def get_pool(self, number: int) -> Pool:
        """Return a pool with its jobs. Raises ConfigError if there is none."""
        contract = self._get_contract(number)
        block = self._reader.block_number()
        result = self._reader.call(contract.functions.getPool(), block=block)
        job_ids = result["state"]["jobs"]
        if len(job_ids) > MAX_JOBS:
            raise ChainUnavailableError(f"the RPC node describes a pool with more than {MAX_JOBS} jobs")
        jobs = tuple(self._market.get_job(job_id.hex(), block=block) for job_id in job_ids)
        pool = decode_pool(
            result, number=number, account=contract.address, jobs=jobs, time=self._reader.block_time(block)
        )
        if pool.continuing_ends_at and pool.state != "running":
            return replace(pool, lacks_money=not self._can_pay_a_step(pool, block))
        return pool

    def load_refund_event(self, number: int) -> ContractEvent:
        """Return the event of a pool's refunds, and let the reader decode that pool's logs. Raises ConfigError."""
        contract = self._get_contract(number)
        self._reader.logs.add_contract("Pool", contract.address)
        return contract.events.PledgeRefunded

    def list_newest_pools(self, limit: int) -> list[Pool]:
        """Return up to `limit` pools, newest first."""
        return [self.get_pool(number) for number in range(self.pool_count(), 0, -1)[:limit]]

    def find_number(self, address: str) -> int | None:
        """Return the number of the pool that has this address, or None."""
        return int(self._reader.call(self.functions.poolOfAccount(address))) or None

    def is_pool(self, address: str) -> bool:
        """Return whether an address is that of a pool."""
        return self.find_number(address) is not None

    def find_pool_number(self, job: Job) -> int | None:
        """Like `find_pool`, but return only the number, which needs a single call."""
        return self.find_number(job.submitter)

    def find_pool(self, job: Job) -> Pool | None:
        """Return the pool that has paid for a job, or None if an ordinary account has paid."""
        number = self.find_pool_number(job)
        return self.get_pool(number) if number else None

    def find_opened_pool(self, organizer: str, job_file: str) -> Pool | None:
        """Return the newest pool that an organizer has opened for the job file with this digest, if any."""
        number = self._reader.call(self.functions.poolOfJobFile(organizer, bytes.fromhex(job_file)))
        return self.get_pool(number) if number else None

    def get_pledge(self, number: int, account: str) -> Pledge:
        """Return an account's pledge. Its amount is 0 if the account is no backer."""
        return Pledge(**self._reader.call(self._get_contract(number).functions.getPledge(account)))

    def list_pledges(self, number: int) -> list[Pledge]:
        """Return the pledges of all backers, in no fixed order."""
        structs = self._reader.call_paged(self._get_contract(number).functions.listPledges)
        return [Pledge(**struct) for struct in structs]

    def read_proposal(self, pool: Pool) -> tuple[JobSpec, Proposal]:
        """Return the job file and the proposal with which a pool was opened.

        Raises:
            ConfigError: One of them is invalid, or no pool may pay for such a job. Nobody should pledge to the pool.
        """
        job_file, proposal = self._reader.provider.retry(self._fetch_opening, pool)
        try:
            spec = parse_job_file(job_file, pool.terms)
            problem = find_unfundable(spec)
            if spec.digest() != pool.terms.job_file:
                problem = "its terms name another job file than the one that it shows"
            if not problem:
                return spec, Proposal.from_bytes(proposal)
        except SpecError:  # Its text quotes the organizer, whose words must not pass for our warning.
            problem = "its job file is invalid, contradicts its terms, or needs another version of this program"
        except MalformedError as error:
            problem = str(error)
        raise ConfigError(f"pool {pool.number} should not be funded, because {problem}")

    def open(self, terms: Terms, spec: JobSpec, proposal: Proposal, *, closes_at: int, min_pledge: int) -> int:
        """Open a pool with the sender as its organizer, and return its number.

        Args:
            terms: The job's terms, whose deadline counts from the posting.
        """
        call = bind_in_range(
            self.functions.open, encode_terms(terms), closes_at, min_pledge, spec.to_bytes(), proposal.to_bytes()
        )
        receipt = self._transactor.send(call, intent="open a pool")
        return int(receipt.get_event("PoolOpened").args["number"])

    def pledge(self, pool: Pool, amount: int) -> int:
        """Approve and pledge an amount, but at most what the pool still lacks. Return the pledged amount."""
        # The journal recognizes a repeated call by its calldata. So cap the amount at the fixed target, and not at
        # `pool.missing`, which may have changed when a command is repeated after a crash.
        call = load_contract("Pool", pool.account).functions.pledge(min(amount, pool.target))
        intent = f"pledge to pool {pool.number}"
        token = Token(self._reader, self._transactor)
        token.approve_payment(min(amount, pool.missing), call=call, intent=intent, spender=pool.account)
        return int(self._send(call, intent=intent, once=True).get_event("Pledged").args["amount"])

    def post_job(self, number: int) -> str:
        """Post the job of a full pool as its organizer, and return the job's id."""
        receipt = self._send(self._get_contract(number).functions.postJob(), intent=f"post the job of pool {number}")
        return str(receipt.get_event("PoolPosted").args["job"].hex())

    def quote_successor(self, number: int) -> tuple[int, int]:
        """Return a pool's remaining money, and the steps that it buys. It sends nothing.

        The money excludes what held and frozen pay can still cost. The call is rejected while a job of the pool runs.
        """
        quote = self._reader.call(self._get_contract(number).functions.quoteSuccessor())
        return quote["balance"], quote["steps"]

    def approval_digest(self, approval: Approval) -> str:
        """Return the digest that the network's owner signs. It is computed here, so no RPC node can swap it."""
        return approval.digest(self._chain_id)

    def post_successor(self, number: int, terms: Terms, signature: bytes = b"") -> str:
        """Continue an interrupted pool as its organizer, and return the new job's id.

        Args:
            terms: The successor's terms, whose deadline counts from the posting.
            signature: The owner's signature of `approval_digest`, if the terms need one.
        """
        call = bind_in_range(self._get_contract(number).functions.postSuccessor, encode_terms(terms), signature)
        receipt = self._send(call, intent=f"continue pool {number}")
        return str(receipt.get_event("PoolPosted").args["job"].hex())

    def check_stall(self, number: int) -> None:
        """Close a pool's job if it has stalled since the last check. Otherwise store its steps for the next check."""
        self._send(self._get_contract(number).functions.checkStall(), intent=f"check pool {number} for a stall")

    def refund(self, number: int) -> int:
        """Take back the sender's pledge, or its share of the unspent budget. Return the amount.

        While a job has held or frozen pay, a later call collects the share of what was returned in between.
        """
        contract = self._get_contract(number)
        intent = f"get a refund from pool {number}"
        try:
            receipt = self._send(contract.functions.refund(), intent=intent)
        except TransactionRejectedError as error:
            if error.name != "JobHasNotEnded":
                raise
            # The market's error has the job's end, but a successor can delay the refunds beyond that.
            message = f"cannot {intent}: refunds open only after the run; `sentinel job list --pools` shows its state"
            raise TransactionRejectedError(error.name, message, error.values) from None
        # The refund includes any pledge whose command was interrupted. Close those in the journal, or a new pledge of
        # the same amount would be taken for a repetition, and not be sent.
        pledge_without_amount = encode_call(contract.functions.pledge(0))[:-32]
        self._transactor.journal.acknowledge_calls(contract.address, pledge_without_amount)
        return int(receipt.get_event("PledgeRefunded").args["amount"])

    def _get_contract(self, number: int) -> Contract:
        """Return the functions of a pool. Raises ConfigError if there is none."""
        address = self._reader.call(self.functions.poolByNumber(number)) if 0 < number < 2**64 else ZERO_ADDRESS
        if address == ZERO_ADDRESS:
            raise ConfigError(f"there is no pool {number} on this chain; see `sentinel job list --pools`")
        return load_contract("Pool", address)

    def _send(self, call: ContractFunction, *, intent: str, once: bool = False) -> TransactionReceipt:
        """Send a transaction to a pool. The receipt has the pool's events."""
        self._reader.logs.add_contract("Pool", call.address)
        return self._transactor.send(call, intent=intent, once=once)

    def _can_pay_a_step(self, pool: Pool, block: int) -> bool:
        """Return whether the money pays a successor of one step, if the newest job's held and frozen pay comes back."""
        call = load_contract("Pool", pool.account).functions.quoteSuccessor()
        balance: int = self._reader.call(call, block=block)["balance"]
        least_budget = self._market.compute_budget(replace(pool.terms, steps=1))
        return balance + pool.accepted_jobs[-1].undecided_pay >= least_budget

    def _fetch_opening(self, pool: Pool) -> tuple[bytes, bytes]:
        opened = self._reader.get_contract(self.NAME).events.PoolOpened
        block = pool.opened_block
        topic = f"{pool.number:064x}"
        events = self._reader.logs.fetch([opened], first_block=block, last_block=block, indexed=[topic])
        if not events:
            raise self._reader.provider.reject_answer(f"it lacks the opening of pool {pool.number} in block {block}")
        return events[0].args["jobFile"], events[0].args["proposal"]
