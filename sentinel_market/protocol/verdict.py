"""Whether a job is a success. The submitter's commands, its result and the job's page all ask `judge_job`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from pydantic import ConfigDict

from sentinel_market.protocol.causes import SENTENCES, Cause
from sentinel_market.protocol.market import Job, Uint32
from sentinel_market.protocol.messages import PrintableText
from sentinel_market.protocol.settlement import Payroll
from sentinel_market.utils.blobs import JsonModel

VerdictState = Literal["running", "settling", "success", "damaged", "unfinished", "unreleased"]
"""A job's state. The last three are failures.

- running: It still takes records.
- settling: All its steps are recorded, and some pay is still held.
- success: It is settled and undamaged, and the pay of over half of its steps was released.
- damaged: A settlement or a vote says that true steps no longer train its model.
- unfinished: It has ended before its last step.
- unreleased: It is settled, and the pay of at most half of its recorded steps was released.
"""


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """A job's state, and the reason for it as a sentence in lower case and without a full stop."""

    state: VerdictState
    reason: PrintableText

    @property
    def has_failed(self) -> bool:
        """Whether the job is known to be no success."""
        return self.state in {"damaged", "unfinished", "unreleased"}

    @property
    def distrusts_model(self) -> bool:
        """Whether training should go on from the job's best checkpoint, instead of its last."""
        return self.state in {"damaged", "unreleased"}

    def describe(self) -> str:
        """Return the state and the reason, in lower case and without a full stop."""
        if self.state == "success":
            return f"a success, because {self.reason}"
        return f"{'no success' if self.has_failed else 'not settled yet'}, because {self.reason}"


class ShownVerdict(JsonModel):
    """The part of a job's public view that `sentinel job show` prints, since it has no key to read the votes."""

    model_config = ConfigDict(extra="ignore")
    verdict: Verdict
    best_steps: Uint32 | None = None


def judge_job(job: Job, *, voted_damaged: bool) -> Verdict:
    """Return the verdict on a job. A success counts only from the last settlement.

    Args:
        voted_damaged: Whether any verifier's vote for the job's last record has a failure with `Cause.DAMAGED`. Such a
            vote can come long after that record, but precedes the last settlement. So read the votes after the job.
    """
    return judge_payroll(
        replace(job.payroll, damaged=job.payroll.damaged or voted_damaged),
        planned_steps=job.terms.steps,
        recorded_steps=job.recorded_steps,
        stages=job.terms.stages,
        is_over=job.is_over,
    )


def judge_payroll(payroll: Payroll, *, planned_steps: int, recorded_steps: int, stages: int, is_over: bool) -> Verdict:
    """Return the verdict of `judge_job` from the figures that a receipt has."""
    if payroll.damaged:
        return Verdict(state="damaged", reason=SENTENCES[Cause.DAMAGED])
    progress = f"{recorded_steps:,} of {planned_steps:,} steps"
    if not is_over:
        return Verdict(state="running", reason=f"it is still running, with {progress}")

    steps = payroll.steps
    all_steps = recorded_steps * stages
    whole = f"{all_steps:,} steps" if stages == 1 else f"the stages' {all_steps:,} steps"
    if all_steps and not steps.held and 2 * steps.released <= all_steps:
        return Verdict(state="unreleased", reason=f"the pay for only {steps.released:,} of {whole} was released")
    if recorded_steps < planned_steps:
        return Verdict(state="unfinished", reason=f"it ended after {progress}")
    if steps.held:
        return Verdict(state="settling", reason=f"the pay for {steps.held:,} of {whole} awaits its audits")
    return Verdict(state="success", reason=f"the pay for {steps.released:,} of {whole} was released")
