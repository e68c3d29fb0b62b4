"""Cases follow from a job's feed and the court's slashes, and forged signatures do not count."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sentinel_market.protocol.market import Domain, LeaseId, Report, Slash
from sentinel_market.protocol.messages import ReportMessage, RulingMessage, Signed, sign_message
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.verification.cases import collect_cases

JOB = "1" * 64
REPORTER, JUDGE, OTHER = (SigningKey(bytes([number]) * 32) for number in (1, 2, 3))
DOMAIN = Domain(chain_id=1, market=OTHER.address, court=OTHER.address)
REPORT = Report(
    job=JOB, accused=LeaseId(0, 1), key=OTHER.address, reporter=REPORTER.address, violation=JOB, evidence=JOB
)


def sign(key: SigningKey, report: Report) -> str:
    return key.sign(bytes.fromhex(DOMAIN.report_digest(report))).hex()


def publish(report: Report = REPORT, signer: SigningKey = REPORTER) -> Signed[Any]:
    return sign_message(REPORTER, ReportMessage(job=JOB, report=report, signature=sign(signer, report)))


def rule(key: SigningKey, outcome: Any, report: Report = REPORT, signer: SigningKey | None = None) -> Signed[Any]:
    signature = sign(signer or key, report) if outcome == "upheld" else None
    case = DOMAIN.report_digest(report)
    fields: dict[str, Any] = {"outcome": outcome, "result": None, "reason": "", "signature": signature}
    return sign_message(key, RulingMessage(job=JOB, case=case, verifier=key.address, **fields))


def outcomes(*messages: Signed[Any], slashes: tuple[Slash, ...] = ()) -> list[str]:
    return [case.outcome for case in collect_cases(messages, slashes, DOMAIN)]


def test_only_the_first_genuine_ruling_of_another_verifier_counts() -> None:
    assert outcomes(publish(signer=OTHER)) == []
    assert outcomes(publish(), rule(JUDGE, "undecided")) == ["undecided"]
    assert outcomes(publish(), rule(JUDGE, "refused"), rule(OTHER, "upheld")) == ["open"]
    for ignored in (rule(REPORTER, "upheld"), rule(JUDGE, "upheld"), rule(OTHER, "upheld", signer=JUDGE)):
        assert outcomes(publish(), rule(JUDGE, "refused"), ignored) == ["refused"]


def test_a_slash_is_known_without_the_feed_and_hides_no_refused_report() -> None:
    slash = Slash(case=DOMAIN.report_digest(REPORT), report=REPORT, worker=OTHER.address, countersigners=(), amount=1)
    second = replace(REPORT, evidence="2" * 64)

    assert outcomes(publish(second), slashes=(slash,)) == ["slashed"]
    assert outcomes(publish(second), rule(JUDGE, "refused", second), slashes=(slash,)) == ["refused", "slashed"]
