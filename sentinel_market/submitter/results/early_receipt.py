"""The `receipt.json` of releases 0.28 and 0.29, as far as it ties a result's files to a job's round records.

Its pay and its audits follow the rules of other contracts, so only the release that wrote it can check those.
"""

from contextlib import suppress
from dataclasses import fields
from typing import Annotated, Any, Final

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, field_validator
from pydantic_core import to_json

from sentinel_market.engine.config.spec import Digest, StartSection, TrainSpec
from sentinel_market.protocol.market import Address, RoundRecord, hash_typed_data, struct_members
from sentinel_market.protocol.pool import MAX_JOBS
from sentinel_market.train.output.migration import SHAPE_ERRORS, migrate_spec

_RECORD_TYPES: Final = {
    "RoundRecord": struct_members(
        job="bytes32",
        parent="bytes32",
        work="Work[]",
        checkpoint="bytes32",
        roster="LeaseId[]",
        cursors="uint32[]",
        dropped="LeaseId[]",
        faulty="LeaseId[]",
        last="bool",
    ),
    "Work": struct_members(slot="uint16", lease="uint32", steps="uint32", newestUpdate="bytes32"),
    "LeaseId": struct_members(slot="uint16", lease="uint32"),
}
"""Those releases identified a record by its EIP-712 digest, which a committee of verifiers signed."""


class _Domain(BaseModel):
    chain_id: Annotated[int, Field(ge=1, lt=2**64)]
    market: Address


class EarlyReceipt(BaseModel):
    """The fields have the meaning of those of `Receipt`, but `spec` lacks the job's rounds and audits."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    job_id: Digest
    job_number: int
    domain: _Domain
    spec: TrainSpec
    allowed_workers: tuple[Address, ...] = ()
    records: Annotated[tuple[RoundRecord, ...], Field(min_length=1)]
    predecessors: Annotated[tuple[EarlyReceipt, ...], Field(max_length=MAX_JOBS - 1)] = ()

    @field_validator("spec", mode="before")
    @classmethod
    def _read_job_file(cls, job_file: Any) -> TrainSpec:
        with suppress(*SHAPE_ERRORS):
            migrate_spec(job_file)
            job_file = {member.name: job_file[member.name] for member in fields(TrainSpec)}
        return TypeAdapter(TrainSpec).validate_json(to_json(job_file))  # The sections are strict about JSON's types.

    @property
    def train_spec(self) -> TrainSpec:
        """The job without its rounds and audits."""
        return self.spec

    @property
    def steps(self) -> int:
        """The steps of this job that are in the model."""
        return self.records[-1].total_steps

    @property
    def end(self) -> StartSection:
        """The checkpoint of the last record, as in `RunRecord.end`."""
        return self.spec.checkpoint_after(self.records[-1].cursors, self.records[-1].checkpoint)

    def find_contradictions(self) -> list[str]:
        """Return one sentence for each record that does not name its job and the record before it."""
        parents = [self.job_id, *map(self._digest_record, self.records[:-1])]
        return [
            f"record {number} does not follow the record before it"
            for number, (record, parent) in enumerate(zip(self.records, parents, strict=True), start=1)
            if (record.job, record.parent) != (self.job_id, parent)
        ]

    def _digest_record(self, record: RoundRecord) -> str:
        chain_id, market = self.domain.chain_id, self.domain.market
        return hash_typed_data("Sentinel Market", chain_id, market, types=_RECORD_TYPES, message=record.to_struct())
