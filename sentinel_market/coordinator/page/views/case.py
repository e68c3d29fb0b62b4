"""The JSON for an accusation on the public web page, with sentences on the audit, the ruling and the slash.

A verifier that refuses a step publishes a finding. If it also reports the step, that is a case, on which other
verifiers rule. `page/reader.py` calls `build_case_view`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sentinel_market.network.chain.deployment import Deployment
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, LeaseId, Slash
from sentinel_market.protocol.messages import FindingMessage, ScreenHistory
from sentinel_market.protocol.rounds import number_steps
from sentinel_market.train.config.spec import PPM
from sentinel_market.utils.amounts import show_amount
from sentinel_market.verification.cases import Case

ScreenPoint = tuple[int, float, float | None, float | None]
"""A step, the value of a metric, and its lower and upper threshold."""

_REWARD_DIVISOR: Final = 5
"""The signers of a report share the slashed amount divided by this, as in contracts/Court.sol."""
_CAUSE_DESCRIPTIONS: Final = {
    Trigger.QUALIFYING_STEP: "A qualifying step is always audited, to confirm the machine's compute class.",
    Trigger.SCREEN: "The EMA check flagged this step as an outlier among the recent ones, so it was audited.",
    Trigger.REWARD: "A reward function gave this worker another result than the verifier, which proves no fault.",
    Trigger.RULE: "The step violated an invariant that holds for every honest step.",
    Trigger.RANDOM_AUDIT: "The EMA check did not flag this step, but the verifier's secret draw selected it.",
    Trigger.FOLLOW_UP: "The EMA check did not flag this step. It was audited to follow up on another check.",
}


@dataclass(frozen=True, kw_only=True)
class Accusation:
    """A finding, a case, or both.

    Attributes:
        id: The case's id. Without a case, it is the numbers of the job and of the finding, such as `7-1`.
        accused: The lease of the accused worker.
        worker: The account of the accused worker.
        reporter: The account of the accuser.
    """

    id: str
    accused: LeaseId
    worker: str
    reporter: str
    finding: FindingMessage | None
    case: Case | None

    @property
    def status(self) -> str:
        """The outcome of its case, or "not reported"."""
        return "not reported" if self.case is None else self.case.outcome

    def find_step(self, spec: JobSpec | None) -> int | None:
        """Return the number of the refused update's first step."""
        if self.finding is None:
            return None
        cursor = self.finding.cursor
        return cursor + 1 if spec is None else number_steps(spec, self.finding.replica, cursor).start


@dataclass(frozen=True, kw_only=True)
class ScreenView:
    """The plot of one metric of the EMA check. Its values are natural logarithms if `is_logarithm`."""

    stage: int
    tensor: str
    metric: str
    is_logarithm: bool
    points: list[ScreenPoint]

    @property
    def key(self) -> tuple[int, str, str]:
        """The stage, the tensor and the metric, which identify the curve."""
        return self.stage, self.tensor, self.metric


@dataclass(frozen=True, kw_only=True)
class RulingView:
    """The ruling that another verifier has published. `result` is the digest of the true result, if it names one."""

    verifier: str
    outcome: str
    reason: str
    result: str | None


@dataclass(frozen=True, kw_only=True)
class TransferView:
    """A party's loss or reward in a slash."""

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
        screening: The reason for the audit.
        screen: The plot of the EMA check's metric, if the finding has one.
        details: The verifier's text on the outlying metric, or on the broken rule.
        audit: The method of the check. It introduces `reason`.
        reason: The verifier's text on the audit's result.
        ruling: The state of the case.
        money: The consequences for the worker's stake.
        names: The names that owners have chosen, by account.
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
    rulings: list[RulingView]
    money: str
    transfers: list[TransferView]
    names: dict[str, str]


def case_matches_finding(case: Case, finding: FindingMessage, verifier: str) -> bool:
    """Return whether a verifier has opened this case with the evidence of this finding."""
    report = case.report
    return (report.accused, report.reporter, report.evidence) == (finding.accused, verifier, finding.evidence)


def build_case_view(
    accusation: Accusation, job: Job, deployment: Deployment, *, spec: JobSpec | None, names: dict[str, str]
) -> CaseView:
    """Return the view of an accusation."""
    finding, case, step = accusation.finding, accusation.case, accusation.find_step(spec)
    rulings = [
        RulingView(verifier=ruling.verifier, outcome=ruling.outcome, reason=ruling.reason, result=ruling.result)
        for ruling in (() if case is None else case.rulings)
    ]
    no_finding = "The coordinator has no finding for this case, so it cannot say what made the reporter suspicious."
    return CaseView(
        case_id=None if case is None else case.id,
        status=accusation.status,
        job=job.number,
        worker=accusation.worker,
        reporter=accusation.reporter,
        stage=accusation.accused.slot % job.terms.stages,
        step=step,
        headline=_describe_outcome(accusation, job, step),
        screening=no_finding if finding is None else _CAUSE_DESCRIPTIONS[finding.trigger],
        screen=build_screen_view(finding.screen, job.terms.replicas) if finding and finding.screen else None,
        details="" if finding is None else finding.details,
        audit=_describe_audit(finding),
        reason="" if finding is None else finding.reason,
        ruling=_describe_ruling(accusation, deployment),
        rulings=rulings,
        money=_describe_money(case, job),
        transfers=[] if case is None or case.slash is None else _list_transfers(case.slash),
        names=names,
    )


def _describe_outcome(accusation: Accusation, job: Job, step: int | None) -> str:
    step_name = "a step" if step is None else f"step {step:,}"
    step_of_job = f"{step_name} of job {job.number}"
    case = accusation.case
    if case is None:
        return f"A verifier rejected a worker's result for {step_of_job}, and has not reported it."
    if case.slash is not None:
        slashed = show_amount(case.slash.amount)
        return f"A worker signed a false result for {step_of_job}, so it was slashed by {slashed} and banned."
    ending = {
        "open": "and the case is still open",
        "refused": "but another verifier refused the report",
        "undecided": "but another verifier's replay was inconclusive",
    }[case.outcome]
    return f"A worker was reported for {step_of_job}, {ending}."


def build_screen_view(history: ScreenHistory, num_replicas: int) -> ScreenView:
    """Return the data for a plot, with steps that count from 1. A swarm's round is at its first step."""
    points = [
        (cursor * num_replicas + 1, value / PPM, _scale_threshold(lower), _scale_threshold(upper))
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
        return "The report names its evidence, from which other verifiers replay the step."
    if finding.evidence is not None:
        return "The verifier replayed the step in the same compute class, and compared the result bit for bit:"
    if finding.trigger is Trigger.RULE and not finding.details:
        return "The verifier rejected the step without an audit:"
    return "The verifier replayed the step and rejected it, which drops the worker without a slash:"


def _describe_ruling(accusation: Accusation, deployment: Deployment) -> str:
    if accusation.case is None:
        if accusation.finding is not None and accusation.finding.evidence is not None:
            return "This verifier has not reported the worker. It may still do so, unless another case came first."
        return (
            "There is no ruling. A false step is reported only if its worker has passed an audit before, "
            "and on a GPU only if the operator has turned slashing on for its compute class."
        )
    outcome = {
        "open": "The case is open. Other admitted verifiers replay the step on their own machines.",
        "slashed": "The report was upheld, because other verifiers reproduced the reporter's result bit for bit.",
        "refused": "The report was refused. One of these verifiers is wrong, and the network's owner can remove it.",
        "undecided": "The replays disagree in a way that implicates neither the worker nor the reporter.",
    }[accusation.case.outcome]
    count = deployment.countersignatures
    return f"{outcome} A slash needs {count} countersignature{'' if count == 1 else 's'}."


def _describe_money(case: Case | None, job: Job) -> str:
    if case is not None and case.slash is not None:
        return f"A slash takes half of the slot's stake of {show_amount(job.terms.stake)}, up to what the account has."
    return (
        "No stake is slashed without a countersigned report. A rejected step is not paid, "
        f"and a drop for it burns the claim's deposit of {show_amount(job.terms.deposit)}."
    )


def _list_transfers(slash: Slash) -> list[TransferView]:
    """Return the amounts that contracts/Court.sol has moved. Losses and gains add up to zero."""
    signers = [("Reporter", slash.report.reporter), *(("Countersigner", account) for account in slash.countersigners)]
    share = slash.amount // (_REWARD_DIVISOR * len(signers))
    burnt = slash.amount - share * len(signers)
    loss = TransferView(
        party="Worker",
        account=slash.worker,
        amount=show_amount(slash.amount),
        purpose="Slashed from its stake",
        is_loss=True,
    )
    rewards = [
        TransferView(party=party, account=account, amount=show_amount(share), purpose="Share of the slashed stake")
        for party, account in signers
    ]
    return [loss, *rewards, TransferView(party="Burnt", amount=show_amount(burnt), purpose="Locked for good")]
