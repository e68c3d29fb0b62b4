"""What a seat knows about its job before the first step. Everything comes from the chain and the job's spec."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TypeVar

from sentinel_market.chain.eip712 import Domain, digest
from sentinel_market.chain.signing import HotKey, check, sign
from sentinel_market.check.policy import Policy
from sentinel_market.check.tolerance import Tolerance
from sentinel_market.data.job_start import StartBlobs
from sentinel_market.domain import assignment
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.messages import M, SecretSeed, Signed, Typed, Work
from sentinel_market.domain.pace import Pace
from sentinel_market.domain.shapes import FrameShapes
from sentinel_market.models.jobs import frame_shapes
from sentinel_market.ports import Deployment, SeatInfo, SlotInfo
from sentinel_market.wire.signed import from_wire

_W = TypeVar("_W", bound=Work)


@dataclass(frozen=True, kw_only=True)
class SeatContext:
    """Immutable for the life of a run."""

    job_id: int
    spec: JobSpec
    key: HotKey
    deployment: Deployment
    seats: tuple[SeatInfo, ...]
    slots: dict[int, SlotInfo]
    """Slot snapshots as last read from the chain; replaced when a slot changes hands."""
    former: dict[tuple[int, int], SlotInfo] = field(default_factory=dict)
    """(slot, nonce) -> who held it before, and still answers for what it did."""
    quorum: int
    me: int
    policy: Policy
    tolerance: Tolerance = field(default_factory=Tolerance)
    start: StartBlobs = field(default_factory=dict)

    @cached_property
    def domain(self) -> Domain:
        """Of all that stays between worker and seats."""
        return self._domains["JobMarket"]

    @cached_property
    def _domains(self) -> dict[str, Domain]:
        chain_id, contracts = self.deployment.chain_id, self.deployment.contracts
        return {name: Domain(name, "1", chain_id, address) for name, address in contracts.items()}

    @cached_property
    def config(self) -> ModelSection:
        return self.spec.model

    @cached_property
    def shapes(self) -> FrameShapes:
        return frame_shapes(self.spec)

    @cached_property
    def pace(self) -> Pace:
        return Pace.of(self.spec)

    @property
    def num_stages(self) -> int:
        return self.spec.parallelism.stages

    @property
    def num_replicas(self) -> int:
        return self.spec.parallelism.replicas

    @property
    def account(self) -> str:
        return self.seats[self.me].account

    @cached_property
    def hot_keys(self) -> dict[str, str]:
        return {seat.account: seat.hot_key for seat in self.seats}

    @cached_property
    def others(self) -> tuple[SeatInfo, ...]:
        return tuple(seat for seat in self.seats if seat.index != self.me)

    def index_of(self, account: str) -> int:
        """The seat of an account that has one."""
        return list(self.hot_keys).index(account)

    def keepers(self, stage: int, team: Sequence[int]) -> tuple[int, ...]:
        """The seats of a team that compute a stage's update, the primary first."""
        return assignment.keepers_of(stage, team, len(self.seats))

    def reviewers(self, driver: int, team: Sequence[int]) -> tuple[int, ...]:
        """The seats of a team that judge a driver's frames again. None under a policy that recomputes nothing."""
        if not (self.policy.confirms and self.microbatches(driver, team)):
            return ()
        return assignment.reviewers_of(driver, team, len(self.seats))

    def microbatches(self, seat: int, team: Sequence[int]) -> tuple[int, ...]:
        """Those that a seat drives in this team."""
        return assignment.microbatches_of(seat, self.spec.training.microbatches, team)

    def secret(self, step: int) -> bytes:
        """32 bytes that draw this seat's audits. They follow from its key, so they outlive a restart."""
        seed = self.sign(SecretSeed(self.job_id, self.account)).signature
        return hashlib.sha256(seed + step.to_bytes(8, signed=True)).digest()

    def is_present(self, slot: int, nonce: int) -> bool:
        """Whether the slot is under this nonce still."""
        now = self.slots.get(slot)
        return now is not None and now.nonce == nonce

    def holder(self, slot: int, nonce: int) -> SlotInfo | None:
        """Who holds or held a slot under this nonce; None for nobody that is known here."""
        return self.slots[slot] if self.is_present(slot, nonce) else self.former.get((slot, nonce))

    def hot_key_of(self, slot: int, nonce: int) -> str:
        """Its key; "" where there is none, which no signature is of."""
        held = self.holder(slot, nonce)
        return "" if held is None else held.hot_key

    def in_warmup(self, step: int) -> bool:
        """Whether more is audited, because baselines are young."""
        return step < self.spec.verification.warmup_steps

    def ends_epoch(self, step: int) -> bool:
        training = self.spec.training
        return step == training.steps - 1 or (step < training.steps and (step + 1) % training.epoch_steps == 0)

    def stage_of(self, slot: int) -> int:
        return assignment.stage_of(slot, self.num_replicas)

    def sign(self, message: M) -> Signed[M]:
        """As this seat, for the contract that the message is meant for."""
        return sign(self.key, self._domains[message.CONTRACT], message)

    def check_seat(self, account: str, message: Typed, signature: bytes) -> None:
        """Raises ProtocolError("signature") unless the hot key of this seat signed it."""
        hashed = digest(self._domains[message.CONTRACT], message)
        check(Signed(message, hashed, signature, self.hot_keys.get(account, "")))

    def from_seat(self, account: str, data: bytes, *kinds: type[M]) -> Signed[M]:
        """What came signed from a seat. ProtocolError: message, signature."""
        signed = from_wire(self.domain, data, *kinds)
        check(signed, self.hot_keys.get(account, ""))
        return signed

    def from_worker(self, data: bytes, *kinds: type[_W]) -> Signed[_W]:
        """What the holder of a slot signed, under the nonce that it names. ProtocolError: message, signature."""
        signed = from_wire(self.domain, data, *kinds)
        check(signed, self.hot_key_of(signed.message.slot, signed.message.nonce))
        return signed
