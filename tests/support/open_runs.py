"""Pools on a real chain, without any training."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from sentinel_market.network.chain.structs import encode_terms
from sentinel_market.protocol.job import JobSpec, TokenizerSection
from sentinel_market.protocol.pool import Proposal
from testbed.jobs_on_chain import make_terms
from testbed.local_chain import LocalChain
from testbed.localnet import Party, TestNetwork
from testbed.small_job import make_spec

TOKENIZER = TokenizerSection(digest="7" * 64, size=100)
PROPOSAL = Proposal(title="A small model", about="For tests.", sources=("chats",))
FUNDING_SECONDS = 86_400


def open_pool(
    net: TestNetwork,
    organizer: Party,
    verifier: Party,
    *,
    spec: JobSpec | None = None,
    proposal: Proposal = PROPOSAL,
    **changes: Any,
) -> int:
    """Open a pool whose smallest pledge is a hundredth of its target. Further arguments change `make_terms`."""
    spec = spec or replace(make_spec(), tokenizer=TOKENIZER)
    shape = {"stages": spec.parallelism.stages, "replicas": spec.parallelism.replicas, "steps": spec.training.steps}
    terms = make_terms(net, verifier, **{"job_file": spec.digest(), "deadline": 86_400} | shape | changes)
    chain = organizer.cold_chain
    target = chain.reader.call(chain.market.functions.budgetOf(encode_terms(terms)))
    closes_at = chain.head_time() + FUNDING_SECONDS
    return chain.pools.open(terms, spec, proposal, closes_at=closes_at, min_pledge=target // 100)


def pledge(backer: Party, number: int, amount: int) -> None:
    pools = backer.cold_chain.pools
    pools.pledge(pools.get_pool(number), amount)


@contextmanager
def mining_only_on_transactions(node: LocalChain) -> Iterator[None]:
    """Within the block, a pool's opening gets only the confirmations that the test mines."""
    node.rpc("evm_setIntervalMining", 0)
    try:
        yield
    finally:
        node.rpc("evm_setIntervalMining", 1000)
