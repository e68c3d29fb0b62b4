"""Three verifiers, a quorum, and another replica of its stage convict an honest worker. It appeals by itself, wins, is
compensated and works on. Then it really cheats; its owner appeals, and the same arbitrators uphold the verdict."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from lab.demo.scenario import SMALL, Scenario, Scene
from sentinel_market.chain.violation_court import Case
from sentinel_market.demo.claim import Claim

VICTIM, ACCOMPLICE = 1, 2


def story(scene: Scene) -> None:
    """From the false verdict to the true one."""
    framed = scene.until(
        "an acquittal", lambda: next((c for c in scene.cases(VICTIM) if c.outcome == "overturned"), None)
    )
    before = _earned(scene)
    scene.say(f"acquitted in case 0x{framed.case_id.hex()[:12]}")
    scene.until("work after the acquittal", lambda: True if _earned(scene) > before else None)
    scene.restart_worker(VICTIM, "--attack", "sign_flip")
    case = scene.case(VICTIM, "appealable")
    name = scene.worker(VICTIM).name
    scene.sentinel(name, "case", "appeal", name, f"0x{case.case_id.hex()}")


def _earned(scene: Scene) -> int:
    """The victim's leaf in its last cheque."""
    from sentinel_market.cashing import cheque_path, load_cheque

    victim = scene.worker(VICTIM)
    cheque = load_cheque(cheque_path(victim.home, scene.market.reader.label, scene.run.job_id, victim.account))
    return 0 if cheque is None else cheque.amounts.get(victim.account, 0)


def _witnesses(scene: Scene, case: Case) -> set[int]:
    """Slots whose signed replays lie beside the evidence of a case."""
    from sentinel_market.demo.run import evidence_dirs
    from sentinel_market.evidence import bundle_digest, read_manifest

    reports = scene.market.reader.all_events("ReportFiled")
    hashes = {bytes(one.args["evidenceHash"]) for one in reports if one.args["caseId"] == case.case_id}
    bundles = [path for path in evidence_dirs(scene.market, scene.run) if bundle_digest(path) in hashes]
    return {replay["message"]["slot"] for path in bundles for replay in read_manifest(path)["replays"]}


def claims(scene: Scene) -> Iterable[Claim]:
    """Who was wronged is compensated, who lied pays, and the same panel knows a cheat."""
    reader, run, victim = scene.market.reader, scene.run, scene.worker(VICTIM)
    first, second = scene.cases(VICTIM)
    yield Claim("the arbitrators overturned the first verdict", (first.outcome, first.ruling) == ("overturned",) * 2)
    yield Claim("the arbitrators upheld the second", (second.outcome, second.ruling) == ("upheld",) * 2)
    stake, terms = reader.vault.stake_of(victim.account), reader.params.get()
    yield Claim("the worker got half of each reporter's bond", stake.credits == 3 * (first.bond // 2))
    appeal = terms.arbitration_fee + second.slash_ask * terms.appeal_share_bps // 10_000
    lost = run.stake_before[victim.name] - stake.total
    yield Claim("it lost nothing but slash and appeal bond of the second", lost == second.slashed + appeal)
    yield Claim("it is banned now", reader.vault.is_banned(victim.account))
    liars = [name for name in run.cast.verifiers if run.stake_after[name] == run.stake_before[name] - first.bond]
    yield Claim("another replica of its stage had signed the lie", _witnesses(scene, first) == {ACCOMPLICE})
    yield Claim("each verifier that lied lost its bond", liars == [scene.verifier(number).name for number in range(3)])


SCENARIO = Scenario(
    name="framed",
    summary="three verifiers and a replica frame a worker; it appeals and wins; later it cheats, appeals and loses",
    settings=replace(SMALL, steps=100, epoch_steps=50, planned_seconds=120),
    params={"appeal": 60, "arbitration": 60},
    panel=3,
    workers={VICTIM: (), ACCOMPLICE: ("--attack", "collude")},
    verifiers={
        0: ("--attack", "frame", "--attack-slot", str(VICTIM), "--attack-onset", "3"),
        **dict.fromkeys((1, 2), ("--attack", "vouch", "--attack-slot", str(VICTIM))),
    },
    meanwhile=story,
    claims=claims,
)
