"""The JSON for an accusation on the public web page. It explains in sentences what happened, and who lost money.

A *finding* is a verifier's message that it has refused a worker's step. If the verifier reports the step to the court
on the chain, that opens a *case*, on which arbitrators rule. The *screen* is the statistical test that flags steps, and
an *audit* replays a step exactly. `page/reader.py` calls `build_case_view`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.chain.deployment import Deployment
from sentinel_market.config.job import PPM
from sentinel_market.protocol.market import Case, CaseStatus, GenerationId, Job
from sentinel_market.protocol.messages import FindingMessage, RulingMessage, ScreenHistory
from sentinel_market.utils.amounts import show_amount

_REWARD_DIVISOR: Final = 10
"""The reporter gets the slashed amount divided by this, as in contracts/Court.sol."""
_CAUSE_DESCRIPTIONS: Final = {
    "first step": "A worker's first step is always audited, to test that its machine has the job's compute class.",
    "screen": "The EMA check compares each step with moving averages. It flagged this one, so the step was audited.",
    "rule": "The step broke a rule that every honest step keeps. That needs no history, so it works from the start.",
    "random audit": "The EMA check did not flag this step. The verifier drew it for an audit, in secret.",
    "suspect": "The EMA check did not flag this step. It was audited because the worker was under suspicion.",
}


@dataclass(frozen=True, kw_only=True)
class Accusation:
    """A finding, a case, or both.

    Attributes:
        id: The case's id. Without a case, it is the numbers of the job and of the finding, such as `7-1`.
        accused: The worker's slot (its place in the job), and its generation, which counts the holders of that slot.
        worker: The account of the accused worker.
        reporter: The account of the accuser.
    """

    id: str
    accused: GenerationId
    worker: str
    reporter: str
    finding: FindingMessage | None
    case: Case | None

    @property
    def status(self) -> str:
        """The status of its case in lower case, or "not reported"."""
        return "not reported" if self.case is None else self.case.status.name.lower()

    @property
    def step(self) -> int | None:
        """The refused step of its replica, counted from 1."""
        return None if self.finding is None else self.finding.cursor + 1


@dataclass(frozen=True, kw_only=True)
class ScreenView:
    """A metric of the screen. A point is a step, the value, and the lower and upper threshold."""

    stage: int
    tensor: str
    metric: str
    is_logarithm: bool
    points: list[tuple[int, float, float | None, float | None]]


@dataclass(frozen=True, kw_only=True)
class VoteView:
    """The ruling that one arbitrator has published. `result` is the digest of the true result, if it names one."""

    arbitrator: str
    upheld: bool
    reason: str
    result: str | None


@dataclass(frozen=True, kw_only=True)
class TransferView:
    """What a ruling took from a party, or gave to it."""

    party: str
    amount: str
    purpose: str
    account: str | None = None
    is_loss: bool = False


@dataclass(frozen=True, kw_only=True)
class CaseView:
    """The page of a case or a finding. The coordinator writes all sentences but `details` and `reason`.

    Attributes:
        job: The job's number.
        headline: The outcome in one sentence.
        screening: Why the step was checked.
        screen: The data for a plot of the screen's metric, if the finding has any.
        details: The verifier's text on what the screen measured, or on the rule that was broken.
        audit: How the step was checked. It introduces `reason`.
        reason: The verifier's text on what the audit found.
        ruling: The state of the case in the court.
        money: What has happened to the worker's stake and the reporter's bond.
    """

    case_id: str | None
    status: str
    job: int
    worker: str
    reporter: str
    stage: int
    step: int | None
    headline: str
    screening: str
    screen: ScreenView | None
    details: str
    audit: str
    reason: str
    ruling: str
    votes: list[VoteView]
    money: str
    transfers: list[TransferView]


def case_matches_finding(case: Case, finding: FindingMessage, verifier: str) -> bool:
    """Return whether a verifier has opened this case with the evidence of this finding."""
    report = case.report
    return (report.accused, report.reporter, report.evidence) == (finding.accused, verifier, finding.evidence)


def build_case_view(
    accusation: Accusation, job: Job, deployment: Deployment, *, rulings: Sequence[tuple[str, RulingMessage]]
) -> CaseView:
    """Return the view of an accusation. `rulings` are those of the whole job, each with its arbitrator."""
    finding, case = accusation.finding, accusation.case
    votes = {
        arbitrator: VoteView(arbitrator=arbitrator, upheld=ruling.upheld, reason=ruling.reason, result=ruling.result)
        for arbitrator, ruling in rulings
        if ruling.case == accusation.id
    }
    no_finding = "The coordinator has no finding for this case, so it cannot say what made the reporter suspicious."
    return CaseView(
        case_id=None if case is None else case.id,
        status=accusation.status,
        job=job.number,
        worker=accusation.worker,
        reporter=accusation.reporter,
        stage=accusation.accused.slot % job.terms.stages,
        step=accusation.step,
        headline=_describe_outcome(accusation, job),
        screening=no_finding if finding is None else _CAUSE_DESCRIPTIONS[finding.cause],
        screen=None if finding is None or finding.screen is None else _build_screen_view(finding.screen),
        details="" if finding is None else finding.details,
        audit=_describe_audit(finding),
        reason="" if finding is None else finding.reason,
        ruling=_describe_ruling(accusation, deployment),
        votes=list(votes.values()),
        money=_describe_money(case, job, deployment),
        transfers=_list_transfers(accusation, job, deployment),
    )


def _describe_outcome(accusation: Accusation, job: Job) -> str:
    step_name = "a step" if accusation.step is None else f"step {accusation.step:,}"
    step_of_job = f"{step_name} of job {job.number}"
    if accusation.case is None:
        return f"A verifier refused a worker's result for {step_of_job}, and has opened no case."
    reported = f"A worker was reported for {step_of_job}"
    slashed = show_amount(job.terms.stake // 2)
    return {
        CaseStatus.OPEN: f"{reported}, and the arbitrators have not ruled yet.",
        CaseStatus.UPHELD: f"A worker signed a false result for {step_of_job}, lost {slashed}, and was banned.",
        CaseStatus.DISMISSED: f"{reported}, but the evidence did not prove it, so the reporter lost its bond.",
        CaseStatus.EXPIRED: f"{reported}, but no ruling came in time, so nobody lost anything.",
        CaseStatus.SUPERSEDED: f"{reported}, and was convicted in another case first.",
    }[accusation.case.status]


def _build_screen_view(history: ScreenHistory) -> ScreenView:
    points = [
        (cursor + 1, value / PPM, _scale_threshold(lower), _scale_threshold(upper))
        for cursor, value, lower, upper in history.points
    ]
    return ScreenView(
        stage=history.stage,
        tensor=history.tensor,
        metric=history.metric,
        is_logarithm=history.is_logarithm,
        points=points,
    )


def _scale_threshold(millionths: int | None) -> float | None:
    return None if millionths is None else millionths / PPM


def _describe_audit(finding: FindingMessage | None) -> str:
    if finding is None:
        return "The reporter has named its evidence on the chain. Arbitrators replay the step from that."
    if finding.evidence is not None:
        return "The verifier replayed the step in the same compute class, and compared the result bit for bit:"
    if finding.cause == "rule" and not finding.details:
        return "The verifier refused the step without an audit:"
    return "The verifier replayed the step and refused it. That drops the worker, but is no ground for a slash:"


def _describe_ruling(accusation: Accusation, deployment: Deployment) -> str:
    if accusation.case is None:
        if accusation.finding is not None and accusation.finding.evidence is not None:
            return "This verifier has not reported the worker. It may still do so, unless another case came first."
        return (
            "There is no ruling. A false step goes to the arbitrators only if its worker has passed an audit before, "
            "and on a GPU only if the operator has turned slashing on for its compute class."
        )
    quorum = f"A ruling needs {deployment.arbitrator_threshold} of {len(deployment.arbitrators)} arbitrators."
    outcome = {
        CaseStatus.OPEN: "The case is open. Arbitrators replay the step on their own machines.",
        CaseStatus.UPHELD: "The report was upheld, because the arbitrators got the same bits as the reporter.",
        CaseStatus.DISMISSED: "The report was dismissed.",
        CaseStatus.EXPIRED: "The case expired without a ruling.",
        CaseStatus.SUPERSEDED: "Another case against this worker was upheld first, and that closed this one.",
    }[accusation.case.status]
    return f"{outcome} {quorum}"


def _describe_money(case: Case | None, job: Job, deployment: Deployment) -> str:
    if case is None:
        return "No stake is taken without a case. A verifier signs no pay for a step that it has refused."
    stake, bond = show_amount(job.terms.stake), show_amount(deployment.bond)
    return {
        CaseStatus.OPEN: f"The worker's stake of {stake} and the reporter's bond of {bond} are locked for now.",
        CaseStatus.UPHELD: f"The worker lost half of its stake of {stake}. The reporter got its bond back.",
        CaseStatus.DISMISSED: "The worker kept its stake, and the reporter lost its bond.",
    }.get(case.status, f"This case moved no money. The reporter got its bond of {bond} back.")


def _list_transfers(accusation: Accusation, job: Job, deployment: Deployment) -> list[TransferView]:
    """Return the amounts that contracts/Court.sol moves. Losses and gains add up to zero."""
    status = None if accusation.case is None else accusation.case.status
    # The arbitrators get equal shares, so the fee is rounded down to a multiple of their number.
    fees = deployment.arbitration_fee - deployment.arbitration_fee % len(deployment.arbitrators)
    arbitrators = TransferView(party="Arbitrators", amount=show_amount(fees), purpose="Their fee, in equal shares")

    def transfer(party: str, amount: int, purpose: str, *, is_loss: bool = False) -> TransferView:
        account = {"Worker": accusation.worker, "Reporter": accusation.reporter}.get(party)
        return TransferView(party=party, account=account, amount=show_amount(amount), purpose=purpose, is_loss=is_loss)

    if status is CaseStatus.UPHELD:
        slashed = job.terms.stake // 2
        reward = slashed // _REWARD_DIVISOR
        return [
            transfer("Worker", slashed, "Slashed from its stake", is_loss=True),
            transfer("Reporter", reward, "Its reward"),
            arbitrators,
            transfer("Burnt", slashed - reward - fees, "Nobody can ever withdraw it"),
        ]
    if status is CaseStatus.DISMISSED:
        return [
            transfer("Reporter", deployment.bond, "Its bond", is_loss=True),
            arbitrators,
            transfer("Worker", deployment.bond - fees, "The rest of the bond"),
        ]
    return []
