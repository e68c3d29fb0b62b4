"""Workers and links that misbehave."""

import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId, Report, RoundRecord
from sentinel_market.protocol.messages import (
    EvidenceIndex,
    Finding,
    QualifyingStepMessage,
    ReportMessage,
    StepEvidence,
    UpdateMessage,
    sign_message,
)
from sentinel_market.verification.claims import digest_claim
from sentinel_market.verification.qualifying import compute_qualifying_claim
from testbed.honest import build_stages
from testbed.localnet import Party
from testbed.market import Market
from testbed.models import chats
from tests.integration.programs.checks import assert_complete, dropped_accounts, encode_first_evidence
from worker.trainer import StageTrainer

ROUND_SECONDS = 20
"""The stated time of a round in a test with drops. A record without work waits that long after another one."""


def lying_trainer(kind: str, falsify: Callable[[Tensor], Tensor], *, steps: range = range(10**6)) -> type[StageTrainer]:
    """Return a trainer that changes its gradient, activation or input_gradient at these cursors.

    A replica of one stage keeps the cursor of its round's first step.
    """

    class Liar(StageTrainer):
        def compute_outputs(self, *args: Any) -> list[MicrobatchOutput]:
            outputs = super().compute_outputs(*args)
            for index, output in enumerate(outputs):
                tensor = getattr(output, kind, None)
                if self.cursor in steps and tensor is not None:
                    outputs[index] = replace(output, **{kind: falsify(tensor)})
            return outputs

        def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
            gradient = super().compute_pseudo_gradient(weights)
            return falsify(gradient) if kind == "gradient" and self.cursor in steps else gradient

    return Liar


def hanging_trainer(cursor: int, wake: threading.Event) -> type[StageTrainer]:
    """Return a trainer that stands still at a step until `wake` is set."""

    class Hanging(StageTrainer):
        def compute_outputs(self, *args: Any) -> list[MicrobatchOutput]:
            if self.cursor is not None and self.cursor >= cursor:
                wake.wait()
            return super().compute_outputs(*args)

    return Hanging


def qualify(market: Market, job_id: str, party: Party, lease: LeaseId) -> None:
    """Post the true qualifying step of a lease in a job of one stage."""
    spec = market.client.get_job_file(market.job(job_id))
    (stage,) = build_stages(spec)
    claim = compute_qualifying_claim(stage, spec, chats())
    digests = digest_claim(stage, claim, training_config(spec), class_id=spec.compute_class.id)
    message = QualifyingStepMessage(job=job_id, worker=lease, claim=digests)
    with market.connect(party) as client:
        client.post_message(job_id, sign_message(party.key, message).envelope)


def post_report(market: Market, job_id: str, reporter: Party, *, evidence: str) -> str:
    """Report the first worker of slot 0, and return the id of the case."""
    accused = market.chain.market.get_lease(job_id, LeaseId(0, 1))
    report = Report(
        job=job_id,
        accused=accused.id,
        key=accused.key,
        reporter=reporter.account,
        violation="ab" * 32,
        evidence=evidence,
    )
    case_id = market.chain.domain.report_digest(report)
    signature = reporter.key.sign(bytes.fromhex(case_id)).hex()
    finding = Finding(accused=accused.id, replica=0, cursor=1, trigger=Trigger.RANDOM_AUDIT, details="", reason="")
    message = ReportMessage(job=job_id, report=report, signature=signature, finding=finding)
    with market.connect(reporter) as client:
        client.post_message(job_id, sign_message(reporter.key, message).envelope)
    return case_id


def frame_worker(market: Market, spec: JobSpec, job_id: str, reporter: Party) -> str:
    """Report the honest first update of a job of one stage, with its true tensors. Return the id of the case."""
    messages = [market.messages(job_id, kind)[0] for kind in (QualifyingStepMessage, UpdateMessage)]
    blobs = encode_first_evidence(spec)
    with market.connect(reporter) as client:
        first, second = (
            StepEvidence(message=signed.envelope, tensors=client.put_blob(job_id, blob))
            for signed, blob in zip(messages, blobs, strict=True)
        )
        index = EvidenceIndex(qualifying_step=first, false_step=second)
        evidence = client.put_blob(job_id, index.to_bytes())
    return post_report(market, job_id, reporter, evidence=evidence)


def run_with_faulty_worker(
    market: Market, spec: JobSpec, *, slot: int = 0, party: Party | None = None, **options: Any
) -> tuple[Party, list[RoundRecord]]:
    """Run a job in which a faulty worker has a slot first, and an honest worker waits for that slot.

    Only the faulty worker may be dropped. Further arguments are those of `Market.start_worker`.
    """
    spec = replace(spec, rounds=replace(spec.rounds, seconds=ROUND_SECONDS))
    job_id = market.post(spec, market.start_verifier().party)
    party = market.start_worker(party, slot=slot, **options).party
    market.wait_until(lambda: market.job(job_id).claimed)
    for number in range(spec.parallelism.stages * spec.parallelism.replicas):
        market.start_worker(slot=number)
    records = market.wait_for_end(job_id)
    assert dropped_accounts(market, records) == {party.account}
    assert_complete(market, spec, records)
    return party, records
