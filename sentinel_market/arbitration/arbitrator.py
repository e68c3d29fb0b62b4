"""The arbitrator as a long-running program, which `sentinel run arbitrator` starts.

For each open case it downloads the evidence, and runs `judge.judge_folder` in a thread, which replays the steps in a
child process. It posts its signed ruling to the job's feed. When enough arbitrators have signed the same ruling, one
sends it to the court. An upheld report slashes the worker's stake.
"""

from __future__ import annotations

import logging
import shutil
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.arbitration.evidence_folder import pull_evidence, read_case_file, read_job_file
from sentinel_market.arbitration.judge import Ruling, judge_folder
from sentinel_market.protocol.market import Case, Report
from sentinel_market.protocol.messages import RulingMessage, sign_message, to_printable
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
_RETRY_SHARE: Final = 1 / 10  # A judge that has failed is started again after this pause.
_RESERVE_DELAY_SHARE: Final = 1 / 40  # A reserve arbitrator starts this much later.
# Arbitrators take turns to send a ruling. Each waits this long, plus one idle interval, for the one before it.
_SEND_DELAY_SECONDS: Final = 3.0


@dataclass(frozen=True)
class _Judge:
    """A running `judge_folder`. It gives up when `stopping` is set, which happens at its `deadline`."""

    ruling: Future[Ruling]
    stopping: threading.Event
    deadline: float


@dataclass(kw_only=True)
class _CaseState:
    """This arbitrator's progress in an open case. Times are those of `time.monotonic`.

    Attributes:
        start_at: The earliest time at which a judge may start.
        judge: The judge, while it runs.
        decision: Its result. It stays None after an error.
        send_at: When it is this arbitrator's turn to send the ruling, once that has enough signatures.
    """

    case: Case
    feed: Feed
    start_at: float
    judge: _Judge | None = None
    decision: Ruling | None = None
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
        arbitrator.close()


class _Arbitrator:
    """The open cases of one arbitrator."""

    def __init__(self, participant: Participant) -> None:
        self._participant = participant
        self._deployment = participant.chain.deployment
        self._cases: dict[str, _CaseState] = {}
        self._directory = participant.directory / "cases"
        self._threads = ThreadPoolExecutor(MAX_JUDGES)
        shutil.rmtree(self._directory, ignore_errors=True)

    def close(self) -> None:
        """Stop all judges, and wait until their processes are gone."""
        self._forget_cases(keep=set())
        self._threads.shutdown()

    def work_on_open_cases(self) -> None:
        """Advance each open case as far as it can go now. An error in one case does not hold up the others."""
        chain = self._participant.chain
        open_cases = chain.court.list_open_cases(block=chain.confirmed_block())
        cases = sorted(open_cases, key=lambda case: (case.deadline, case.id))
        self._forget_cases(keep={case.id for case in cases})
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
                if state.decision is not None and state.decision.outcome != "undecided":
                    signatures = self._sign_ruling(state, state.decision)
                    self._send_ruling(state, state.decision, signatures)
            except (RecoverableError, TransactionRejectedError, JobSpecError, OSError) as error:
                # The court reverts with CaseNotOpen if another arbitrator has ended the case first.
                if getattr(error, "name", "") != "CaseNotOpen":
                    state.warnings.warn(error)

    def _forget_cases(self, *, keep: set[str]) -> None:
        """Stop the judges and delete the files of all cases whose ids are not in `keep`."""
        for case_id in self._cases.keys() - keep:
            if judge := self._cases.pop(case_id).judge:
                judge.stopping.set()
            shutil.rmtree(self._directory / case_id, ignore_errors=True)

    def _begin_case(self, case: Case) -> _CaseState:
        """Return the state of a new case. A reserve arbitrator, one beyond the number that must sign, starts later."""
        is_reserve = self._turn(case) >= self._deployment.arbitrator_threshold
        delay = _RESERVE_DELAY_SHARE * self._deployment.ruling_period if is_reserve else 0.0
        return _CaseState(
            case=case, feed=Feed(self._participant.coordinator, case.report.job), start_at=time.monotonic() + delay
        )

    def _start_judge(self, state: _CaseState, *, earlier: list[_CaseState]) -> None:
        """Download the evidence and start a judge, unless the case has to wait."""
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
        compute_class = read_job_file(folder, read_case_file(folder)).compute_class
        if not compute_class.is_slashable(participant.chain.network.slashing_classes):
            self._decide(state, Ruling("undecided", f"this network does not slash in the class {compute_class}"))
            return
        stopping = threading.Event()
        ruling = self._threads.submit(judge_folder, folder, participant.devices, stopping=stopping)
        state.judge = _Judge(ruling, stopping, time.monotonic() + _TIMEOUT_SHARE * self._deployment.ruling_period)

    def _poll_judge(self, state: _CaseState, judge: _Judge) -> None:
        """Take the ruling of a judge that has finished. After any error, the case is judged again later."""
        if time.monotonic() > judge.deadline:
            judge.stopping.set()
        if not judge.ruling.done():
            return
        state.judge = None
        if (error := judge.ruling.exception()) is None:
            self._decide(state, judge.ruling.result())
            return
        reason = "it takes too long" if judge.stopping.is_set() else to_printable(str(error) or repr(error))
        log.warning("Case %s cannot be judged here now: %s.", state.case.id[:16], reason)
        state.start_at = time.monotonic() + _RETRY_SHARE * self._deployment.ruling_period

    def _decide(self, state: _CaseState, decision: Ruling) -> None:
        log.info("Case %s is %s: %s.", state.case.id[:16], decision.outcome, decision.reason)
        state.decision = decision

    def _sign_ruling(self, state: _CaseState, decision: Ruling) -> dict[str, str]:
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
                job=case.report.job,
                case=case.id,
                upheld=upheld,
                result=decision.result,
                reason=to_printable(decision.reason),
                signature=signature,
            )
            participant.coordinator.post_message(case.report.job, sign_message(participant.key, message).envelope)
            signatures[participant.key.address] = signature
        return signatures

    def _send_ruling(self, state: _CaseState, decision: Ruling, signatures: dict[str, str]) -> None:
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
