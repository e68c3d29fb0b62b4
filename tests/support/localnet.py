"""A real local chain for tests: one Hardhat node a session, contracts deployed, identities with stake."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.eip712 import digest, keccak256
from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.chain.local import HOST, Child, LocalChain, free_port, start_node
from sentinel_market.chain.network import Network
from sentinel_market.chain.signing import HotKey
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import StepRecord, ViolationReport
from sentinel_market.ports import SeatInfo, SignedReport
from verifier.seat_application import Candidate

TOKEN = 10**18
WINDOWS = {
    "evidenceTail": 120, "standstill": 60, "appeal": 60, "arbitration": 60, "objectionWindow": 40, "unbonding": 600,
}  # fmt: skip
"""Of the contracts that tests meet. The chain's clock goes on while a busy machine stands still: what is refused before
a time must not be over by then. Who waits moves the clock (``LocalNet.wait``)."""
PARAMS = {**WINDOWS, "kappaBps": 100}
"""Stakes need not cover the pay of so long a time."""


@dataclass(frozen=True)
class Actor:
    """An identity with a client for each of its keys."""

    cold_key: HotKey
    hot_key: HotKey
    cold: ChainClient
    hot: ChainClient

    @property
    def account(self) -> str:
        return self.cold_key.address


@dataclass(frozen=True)
class LocalNet:
    """A running local chain."""

    chain: LocalChain
    network: Network
    node: Child

    def client(self, key: HotKey | None = None, journal_dir: Path | None = None) -> ChainClient:
        return ChainClient.connect(self.network, key=key, journal_dir=journal_dir)

    def actor(self, seed: int, tokens: int = 0, stake: int = 0) -> Actor:
        """Keys of ``seed`` with gas, tokens for the account, ``stake`` deposited, and a hot key that may lock it."""
        cold_key = HotKey((2 * seed + 1).to_bytes(31, "big").rjust(32, b"\x01"))
        hot_key = HotKey((2 * seed + 2).to_bytes(31, "big").rjust(32, b"\x01"))
        self.chain.give(
            self.network,
            gas=[cold_key.address, hot_key.address],
            tokens={cold_key.address: tokens + stake} if tokens + stake else {},
        )
        actor = Actor(cold_key, hot_key, self.client(cold_key), self.client(hot_key))
        if stake:
            actor.cold.vault.deposit(stake)
            actor.cold.vault.register_signer(hot_key)
            actor.cold.vault.set_limits(stake, stake)
        return actor

    def wait(self, window: str) -> None:
        """Until a window of WINDOWS that begins now is over."""
        self.chain.warp(WINDOWS[window] + 1)

    def seat(self, job_id: int, *actors: Actor) -> None:
        """A seat for each, in this order."""
        for actor in actors:
            take_seat(self.chain, ChainRoster(actor.hot), job_id)


def signed_cheque(
    network: Network, job_id: int, step: int, amounts: Mapping[str, int], seats: Mapping[int, Actor], last: bool = False
) -> Cheque:
    """A record that pays ``amounts``, signed by these seats."""
    tree = pay_tree(job_id, amounts, keccak256)
    record = StepRecord(job_id, step, 0, tree.root, tree.total, last, b"\x22" * 32)
    signed = digest(network.domain("JobMarket"), record)
    return Cheque(record, amounts, {seat: actor.hot_key.sign(signed) for seat, actor in seats.items()})


def signed_votes(case_id: bytes, keep: int, evidence: bytes, seats: Mapping[int, Actor]) -> list[SignedReport]:
    """The votes of these seats in a case."""
    votes = []
    for seat, actor in seats.items():
        message = ViolationReport(case_id, actor.account, keep, evidence, actor.hot.now() + 600)
        signature = actor.hot_key.sign(digest(actor.hot.network.domain("ViolationCourt"), message))
        votes.append(SignedReport(seat=seat, evidence_hash=evidence, deadline=message.deadline, signature=signature))
    return votes


def take_seat(chain: LocalChain, roster: ChainRoster, job_id: int) -> SeatInfo:
    """Apply, and take the seat. The chain's clock is moved, so nothing depends on how fast this machine is."""
    candidate = Candidate(roster, job_id, lambda _: None)
    while (seat := candidate.step()) is None:
        chain.warp(max(1, roster.draw_of(job_id).until - roster.now()))
    return seat


@contextmanager
def local_net(folder: Path, port: int | None = None) -> Iterator[LocalNet]:
    """Start a node, deploy, and stop it at the end."""
    port = port or free_port()
    with start_node(port, folder / "node.log") as node:
        chain = LocalChain([f"http://{HOST}:{port}"])
        yield LocalNet(chain, chain.deploy(params=PARAMS), node)
