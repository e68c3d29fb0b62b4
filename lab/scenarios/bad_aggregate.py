"""A verifier makes an update from other sums than it signs for. The stage's other keeper gets another result. Then all
three others compute the update, report the liar, and finish the run without it. The liar's program finds it guilty and
does nothing; its owner appeals. The arbitrators compute the update too, and the court takes half of its stake."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from lab.demo.scenario import SHORT, Scenario, Scene
from sentinel_market.chain.violation_court import Case
from sentinel_market.demo.claim import Claim
from sentinel_market.domain.violations import ViolationKind

LIAR = 1


def appeal(scene: Scene) -> None:
    """The liar's owner tries its luck, against the word of its program."""

    def found() -> Case | None:
        case = case_of(scene)
        return case if case is not None and case.state == "appealable" else None

    case, name = scene.until("a case against the liar", found), scene.verifier(LIAR).name
    scene.sentinel(name, "case", "appeal", name, f"0x{case.case_id.hex()}")


def case_of(scene: Scene) -> Case | None:
    """The case against the liar's seat."""
    accused = scene.verifier(LIAR).account
    found = [one for one in scene.cases() if one.kind is ViolationKind.BAD_AGGREGATE and one.accused == accused]
    return found[0] if found else None


def claims(scene: Scene) -> Iterable[Claim]:
    """As docs/contracts.md says of Upheld against a seat."""
    from verifier.cases.own_cases import said_in

    reader, run, liar = scene.market.reader, scene.run, scene.verifier(LIAR)
    terms = reader.params.get()
    case = case_of(scene)
    yield Claim("the liar was accused of a false update, and of nothing else", len(scene.cases()) == 1 and bool(case))
    if case is None:
        return
    said = said_in(liar.home)
    yield Claim("its own program saw that, and did not appeal", any("convicts, too" in one for one in said))
    yield Claim("all other verifiers reported it", len(case.voted) == 3 and case.slot not in case.voted)
    yield Claim(
        "the arbitrators upheld it", (case.state, case.outcome, case.ruling) == ("executed", "upheld", "upheld")
    )
    lost = run.stake_before[liar.name] - run.stake_after[liar.name]
    half = run.spec.market.seat_stake * terms.slash_bad_aggregate_bps // 10_000
    bond = terms.arbitration_fee + half * terms.appeal_share_bps // 10_000
    yield Claim("it lost half of its seat's stake and the bond of its appeal", lost == half + bond)
    yield Claim("it is banned", run.banned[liar.name])
    seats = {seat.account: seat.state for seat in reader.seats.of_job(run.job_id)}
    yield Claim("its seat is ended: it signs no more", seats[liar.account] == "terminated")
    honest = [scene.verifier(number).account for number in range(4) if number != LIAR]
    rewards = [reader.vault.stake_of(account).credits for account in honest]
    each = half * terms.verifier_share_bps // 30_000 + half * terms.appeal_share_bps // 30_000
    yield Claim("each reporter got a third of the reporters' part, and of the bond", rewards == [each] * 3)


SCENARIO = Scenario(
    name="bad-aggregate",
    summary="a verifier swaps an update; the others find it, arbitrators uphold them; it is slashed, the run goes on",
    params={"appeal": 60, "arbitration": 60},
    panel=3,
    meanwhile=appeal,
    settings=replace(SHORT, replicas=1),
    verifiers={LIAR: ("--attack", "bad-aggregate")},
    claims=claims,
)
