"""Cases follow from a job's feed and the court's slashes, and forged signatures do not count."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import Domain, LeaseId, Report, Slash, pad_address
from sentinel_market.protocol.messages import Finding, ReplayProof, ReportMessage, RulingMessage, Signed, sign_message
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.verification.cases import collect_cases, derive_replay_key, prove_replay

JOB = "1" * 64
REPORTER, JUDGE, OTHER = (SigningKey(bytes([number]) * 32) for number in (1, 2, 3))
REPLAY_KEY = derive_replay_key("7" * 64)
DOMAIN = Domain(chain_id=1, court=OTHER.address)
REPORT = Report(
    job=JOB,
    accused=LeaseId(0, 1),
    key=OTHER.address,
    reporter=REPORTER.address,
    violation=pad_address(REPLAY_KEY.address),
    evidence=JOB,
)
CASE = DOMAIN.report_digest(REPORT)
SLASH = Slash(
    case=CASE, report=REPORT, worker=OTHER.address, countersigners=(JUDGE.address,), amount=1, transaction="0x"
)


def sign(key: SigningKey, report: Report) -> str:
    return key.sign(bytes.fromhex(DOMAIN.report_digest(report))).hex()


def publish(report: Report = REPORT, signer: SigningKey = REPORTER) -> Signed[Any]:
    finding = Finding(accused=report.accused, replica=0, cursor=0, trigger=Trigger.RULE, details="", reason="")
    return sign_message(
        REPORTER, ReportMessage(job=JOB, report=report, signature=sign(signer, report), finding=finding)
    )


def rule(
    key: SigningKey, outcome: Any, report: Report = REPORT, signer: SigningKey | None = None, **changes: Any
) -> Signed[Any]:
    signature = sign(signer or key, report) if outcome == "upheld" else None
    case = DOMAIN.report_digest(report)
    proof = prove_replay(REPLAY_KEY, case, key.address)
    fields: dict[str, Any] = {"outcome": outcome, "proof": proof, "reason": "", "signature": signature}
    return sign_message(key, RulingMessage(job=JOB, case=case, verifier=key.address, **fields | changes))


def outcomes(*messages: Signed[Any], slashes: tuple[Slash, ...] = ()) -> list[str]:
    return [case.outcome for case in collect_cases(messages, slashes, DOMAIN)]


def test_only_the_first_genuine_ruling_of_another_verifier_counts() -> None:
    assert outcomes(publish(signer=OTHER)) == []
    assert outcomes(publish(), rule(JUDGE, "undecided")) == ["undecided"]
    assert outcomes(publish(), rule(JUDGE, "refused"), rule(OTHER, "upheld")) == ["open"]
    for ignored in (rule(REPORTER, "upheld"), rule(JUDGE, "upheld"), rule(OTHER, "upheld", signer=JUDGE)):
        assert outcomes(publish(), rule(JUDGE, "refused"), ignored) == ["refused"]


def test_a_slash_is_known_without_the_feed_and_hides_no_refused_report() -> None:
    second = replace(REPORT, evidence="2" * 64)

    assert outcomes(publish(second), slashes=(SLASH,)) == ["slashed"]
    assert outcomes(publish(second), rule(JUDGE, "refused", second), slashes=(SLASH,)) == ["refused", "slashed"]


FALSE_PROOFS = {
    "none": None,
    "a key of its own": prove_replay(OTHER, CASE, OTHER.address),
    "the copied address": prove_replay(OTHER, CASE, OTHER.address).model_copy(update={"address": REPLAY_KEY.address}),
    "another judge's": prove_replay(REPLAY_KEY, CASE, JUDGE.address),
    "another case's": prove_replay(REPLAY_KEY, JOB, OTHER.address),
    "malformed": ReplayProof(address=REPLAY_KEY.address, signature="0" * 130),
}


@pytest.mark.parametrize("name", FALSE_PROOFS)
def test_a_blind_ruling_is_shown_and_hides_no_proven_one(name: str) -> None:
    messages = [publish(), rule(OTHER, "upheld", proof=FALSE_PROOFS[name]), rule(JUDGE, "upheld")]
    (case,) = collect_cases(messages, [SLASH], DOMAIN)

    assert list(case.countersignatures) == [JUDGE.address]
    assert case.blind_judges == (OTHER.address,)
    assert case.needs_review


def test_a_blind_ruling_does_not_keep_a_refused_case_open() -> None:
    assert outcomes(publish(), rule(OTHER, "upheld", proof=None), rule(JUDGE, "refused", proof=None)) == ["refused"]


def test_a_slash_in_another_case_hides_no_blind_judge() -> None:
    second = replace(REPORT, evidence="2" * 64)
    cases = collect_cases([publish(second), rule(OTHER, "upheld", second, proof=None)], [SLASH], DOMAIN)

    assert cases[0].blind_judges == (OTHER.address,)


def test_a_countersignature_that_is_only_on_the_chain_is_unproven_and_not_called_blind() -> None:
    (case,) = collect_cases([publish()], [SLASH], DOMAIN)

    assert case.unproven_signers == [JUDGE.address]
    assert case.blind_judges == ()
    assert case.needs_review


def test_a_reporter_that_names_two_addresses_makes_no_judge_look_blind() -> None:
    decoy = replace(REPORT, violation=pad_address(REPORTER.address))
    (case,) = collect_cases([publish(decoy), publish(), rule(JUDGE, "upheld")], [SLASH], DOMAIN)

    assert not case.needs_review
