"""The arbitrator as a long-running program. It does not load torch: each case is judged in a child process.

`sentinel run arbitrator` calls `serve`. A *case* is a verifier's report to the Court contract that a worker has signed
a false training step. For each open case, the arbitrator downloads the evidence, and starts a *judge*: a child process
that recomputes the step. It posts its signed ruling to the job's *feed*, the message list at the coordinator. When
enough arbitrators have signed the same ruling, one sends it to the court. An upheld report slashes the worker's stake.
"""

from __future__ import annotations

import logging
import shutil
import time
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.arbitration.evidence_folder import pull_evidence
from sentinel_market.arbitration.process import CaseDecision, JudgeProcess
from sentinel_market.protocol.market import Case, Report
from sentinel_market.protocol.messages import RulingMessage, sign_message
from sentinel_market.protocol.signing import collect_signatures, is_signed_by
from sentinel_market.runtime.feed import Feed
from sentinel_market.runtime.maintenance import collect_money
from sentinel_market.runtime.participant import Participant
from sentinel_market.runtime.retry import WarningLog
from sentinel_market.runtime.snapshot import read_signing_keys
from sentinel_market.utils.errors import ConfigError, JobSpecError, RecoverableError, TransactionRejectedError

log = logging.getLogger(__name__)

MAX_JUDGES: Final = 2
"""An arbitrator judges at most this many cases at a time."""
# These are shares of the ruling period, the time that the court allows for a case.
_TIMEOUT_SHARE: Final = 1 / 3  # A judge may run this long.
_RETRY_SHARE: Final = 1 / 10  # An undecided case is judged again after this pause.
_RESERVE_DELAY_SHARE: Final = 1 / 40  # A reserve arbitrator starts this much later.
# Arbitrators take turns to send a ruling. Each waits this long, plus one idle interval, for the one before it.
_SEND_DELAY_SECONDS: Final = 3.0


@dataclass(kw_only=True)
class _CaseState:
    """This arbitrator's progress in an open case. Times are those of `time.monotonic`.

    Attributes:
        start_at: The earliest time at which a judge may start.
        judge: The child process, while it runs.
        decision: The judge's result. It stays None after an `undecided` result.
        send_at: When it is this arbitrator's turn to send the ruling, once that has enough signatures.
    """

    case: Case
    feed: Feed
    start_at: float
    judge: JudgeProcess | None = None
    decision: CaseDecision | None = None
    send_at: float | None = None
    warnings: WarningLog = field(default_factory=lambda: WarningLog(log))

    def may_convict(self, report: Report) -> bool:
        """Return whether this case accuses the same generation as `report`, and is being judged or was upheld."""
        if (self.case.report.job, self.case.report.accused) != (report.job, report.accused):
            return False
        return self.judge is not None or (self.decision is not None and self.decision.outcome == "upheld")


def serve(participant: Participant) -> None:
    """Rule on the open cases, until `participant.stopping` is set.

    Raises:
        ConfigError: The account is not an arbitrator of this network.
    """
    if participant.account not in participant.chain.deployment.arbitrators:
        raise ConfigError(f"{participant.account} is not an arbitrator of this network; the deployment names them")
    log.info("Waiting for cases as %s.", participant.account)
    arbitrator = _Arbitrator(participant)
    warnings = WarningLog(log)
    next_maintenance = 0.0
    try:
        while True:
            try:
                arbitrator.work_on_open_cases()
                if time.monotonic() >= next_maintenance:
                    collect_money(participant)
                    next_maintenance = time.monotonic() + participant.maintenance_seconds
            except (RecoverableError, TransactionRejectedError) as error:
                warnings.warn(error)
            if participant.stopping.wait(participant.idle_seconds):
                return
    finally:
        arbitrator.forget_cases(keep=set())


class _Arbitrator:
    """The open cases of one arbitrator."""

    def __init__(self, participant: Participant) -> None:
        self._participant = participant
        self._deployment = participant.chain.deployment
        self._cases: dict[str, _CaseState] = {}
        self._directory = participant.directory / "cases"
        shutil.rmtree(self._directory, ignore_errors=True)

    def work_on_open_cases(self) -> None:
        """Advance each open case as far as it can go now. An error in one case does not hold up the others."""
        chain = self._participant.chain
        open_cases = chain.court.list_open_cases(block=chain.confirmed_block())
        cases = sorted(open_cases, key=lambda case: (case.deadline, case.id))
        self.forget_cases(keep={case.id for case in cases})
        now = chain.head_time() if cases else 0
        for index, case in enumerate(cases):
            if case.id not in self._cases:
                self._cases[case.id] = self._begin_case(case)
            state = self._cases[case.id]
            try:
                if now >= case.deadline:
                    chain.court.expire_case(case.id)
                    continue
                if state.decision is None:
                    if state.judge is None:
                        self._start_judge(state, earlier=[self._cases[other.id] for other in cases[:index]])
                    else:
                        self._poll_judge(state, state.judge)
                if state.decision is not None:
                    signatures = self._sign_ruling(state, state.decision)
                    self._send_ruling(state, state.decision, signatures)
            except (RecoverableError, TransactionRejectedError, JobSpecError, OSError) as error:
                # The court reverts with CaseNotOpen if another arbitrator has ended the case first.
                if getattr(error, "name", "") != "CaseNotOpen":
                    state.warnings.warn(error)

    def forget_cases(self, *, keep: set[str]) -> None:
        """Stop the judges and delete the files of all cases whose ids are not in `keep`."""
        for case_id in self._cases.keys() - keep:
            if judge := self._cases.pop(case_id).judge:
                judge.stop()
            shutil.rmtree(self._directory / case_id, ignore_errors=True)

    def _begin_case(self, case: Case) -> _CaseState:
        """Return the state of a new case. A reserve arbitrator, one beyond the number that must sign, starts later."""
        is_reserve = self._turn(case) >= self._deployment.arbitrator_threshold
        delay = _RESERVE_DELAY_SHARE * self._deployment.ruling_period if is_reserve else 0.0
        return _CaseState(
            case=case, feed=Feed(self._participant.coordinator, case.report.job), start_at=time.monotonic() + delay
        )

    def _start_judge(self, state: _CaseState, *, earlier: list[_CaseState]) -> None:
        """Download the evidence and start a child process, unless the case has to wait."""
        participant, case = self._participant, state.case
        # An upheld case ends all others against the same generation (the time that one worker holds a slot).
        # So a later case waits for the earlier ones.
        if any(other.may_convict(case.report) for other in earlier):
            return
        num_running = sum(other.judge is not None for other in self._cases.values())
        if num_running >= MAX_JUDGES or time.monotonic() < state.start_at:
            return
        folder = self._directory / case.id
        pull_evidence(participant.chain, participant.coordinator, case, folder)
        timeout = _TIMEOUT_SHARE * self._deployment.ruling_period
        state.judge = JudgeProcess(folder, timeout=timeout, device=participant.device)

    def _poll_judge(self, state: _CaseState, judge: JudgeProcess) -> None:
        """Take the decision of a judge that has finished. An undecided case is judged again later."""
        if (decision := judge.poll()) is None:
            return
        log.info("Case %s is %s: %s.", state.case.id[:16], decision.outcome, decision.reason)
        state.judge = None
        if decision.outcome == "undecided":
            state.start_at = time.monotonic() + _RETRY_SHARE * self._deployment.ruling_period
        else:
            state.decision = decision

    def _sign_ruling(self, state: _CaseState, decision: CaseDecision) -> dict[str, str]:
        """Publish this arbitrator's signature. Return all valid signatures of the same ruling, by signer."""
        participant, case = self._participant, state.case
        upheld = decision.outcome == "upheld"
        digest = participant.chain.domain.ruling_digest(case.id, upheld)
        state.feed.poll()
        signatures = {}
        for signed in state.feed.messages(RulingMessage):
            if signed.message.case == case.id and is_signed_by(signed.signer, digest, signed.message.signature):
                signatures[signed.signer] = signed.message.signature

        if participant.key.address not in signatures:
            signature = participant.key.sign(bytes.fromhex(digest)).hex()
            message = RulingMessage(
                job=case.report.job, case=case.id, upheld=upheld, reason=decision.reason, signature=signature
            )
            participant.coordinator.post_message(case.report.job, sign_message(participant.key, message).envelope)
            signatures[participant.key.address] = signature
        return signatures

    def _send_ruling(self, state: _CaseState, decision: CaseDecision, signatures: dict[str, str]) -> None:
        """Send a ruling with enough signatures to the court, in this arbitrator's turn. If upheld, it slashes."""
        chain, case = self._participant.chain, state.case
        threshold = self._deployment.arbitrator_threshold
        if len(signatures) < threshold:
            return
        if state.send_at is None:
            delay = _SEND_DELAY_SECONDS + self._participant.idle_seconds
            state.send_at = time.monotonic() + self._turn(case) * delay
        if time.monotonic() < state.send_at:
            return

        upheld = decision.outcome == "upheld"
        keys = read_signing_keys(chain, self._deployment.arbitrators)
        collected = collect_signatures(keys, chain.domain.ruling_digest(case.id, upheld), signatures.items())
        num_signed = sum(signature != b"" for signature in collected)
        if num_signed >= threshold:
            chain.court.submit_ruling(case.id, upheld, collected)

    def _turn(self, case: Case) -> int:
        """Return how many arbitrators come before this one. The accused worker's address decides who is first."""
        arbitrators = self._deployment.arbitrators
        return (arbitrators.index(self._participant.account) - int(case.worker, 16)) % len(arbitrators)
