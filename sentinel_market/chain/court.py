"""The client of the Court contract, which punishes workers that cheat. Use it as `ChainClient.court`.

A verifier or the submitter reports a false training step, and locks a *bond* from its own stake. That opens a *case*
against a *generation*, the time in which one worker holds a slot. Arbitrators recompute the step, and sign a
*ruling*. If they uphold the report, the worker loses half of the slot's stake. If not, the reporter loses the bond.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict

from sentinel_market.chain.contract import ContractClient
from sentinel_market.chain.structs import decode_case, encode_report
from sentinel_market.chain.transactor import TransactionReceipt
from sentinel_market.protocol.market import Case, CaseStatus, GenerationId, Job, Report
from sentinel_market.utils.errors import ConfigError


class Court(ContractClient):
    """The client of contracts/Court.sol."""

    NAME = "Court"

    def get_case(self, case_id: str, *, block: int | None = None) -> Case:
        """Return a case. The status of an unknown one is NONE."""
        struct = self._reader.call(self.functions.getCase(bytes.fromhex(case_id)), block=block)
        return decode_case(struct, case_id)

    def list_open_cases(self, *, block: int | None = None) -> list[Case]:
        """Return the open cases of all jobs, in no fixed order."""
        block = self._reader.resolve_block(block)
        case_ids = self._reader.call_paged(self.functions.listOpenCases, block=block)
        return [self.get_case(case_id.hex(), block=block) for case_id in case_ids]

    def list_cases_against(self, job_id: str, generation: GenerationId, *, block: int | None = None) -> list[Case]:
        """Return all cases against a generation, oldest first."""
        block = self._reader.resolve_block(block)
        call = self.functions.listCasesAgainst(bytes.fromhex(job_id), asdict(generation))
        case_ids = self._reader.call(call, block=block)
        return [self.get_case(case_id.hex(), block=block) for case_id in case_ids]

    def list_cases_of_job(self, job: Job) -> list[Case]:
        """Return all cases of a job. That takes one request for each generation that the job has had."""
        cases = []
        for slot in job.slots:
            if slot.newest is None:
                continue
            for number in range(1, slot.newest.id.generation + 1):
                cases += self.list_cases_against(job.id, GenerationId(slot.newest.id.slot, number), block=job.block)
        return cases

    def find_case(self, text: str) -> Case:
        """Return the case with this id, or the only open case whose id starts with it. Raises ConfigError."""
        digits = text.lower().removeprefix("0x")
        if not re.fullmatch("[0-9a-f]{1,64}", digits):
            raise ConfigError(f"{text!r} is not the id of a case; `sentinel case list` shows the ids")
        candidates = [self.get_case(digits)] if len(digits) == 64 else self.list_open_cases()
        matches = [case for case in candidates if case.id.startswith(digits) and case.status is not CaseStatus.NONE]
        if len(matches) != 1:
            raise ConfigError(
                f"{len(matches)} cases match {text}; copy the whole id from `sentinel case list --job JOB`"
            )
        return matches[0]

    def report_violation(self, report: Report) -> str:
        """Open a case, lock the reporter's bond, and return the id of the case."""
        call = self.functions.reportViolation(encode_report(report))
        receipt = self._transactor.send(call, intent=f"report {report.accused}")
        return str(receipt.get_event("CaseOpened").args["caseId"].hex())

    def submit_ruling(self, case_id: str, upheld: bool, signatures: Sequence[bytes]) -> TransactionReceipt:
        """Carry out a ruling. There is one signature for each arbitrator, empty if it has not signed."""
        call = self.functions.submitRuling(bytes.fromhex(case_id), upheld, list(signatures))
        return self._transactor.send(call, intent=f"submit the ruling on {case_id[:16]}")

    def expire_case(self, case_id: str) -> TransactionReceipt:
        """End a case that got no ruling in time. The reporter gets its bond back."""
        call = self.functions.expireCase(bytes.fromhex(case_id))
        return self._transactor.send(call, intent=f"expire the case {case_id[:16]}")
