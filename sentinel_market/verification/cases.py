"""The cases of a job: its published reports, with the judges' rulings and the court's slashes.

A judge proves its replay with the *replay key*, which follows from the digest of the step's true outputs. Nobody
publishes that digest, and the report has only the key's address. A judge that upholds without the proof is *blind*.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from sentinel_market.protocol.market import Domain, Report, Slash, pad_address
from sentinel_market.protocol.messages import Message, ReplayProof, ReportMessage, RulingMessage, Signed
from sentinel_market.protocol.signing import SigningKey, derive_key, is_signed_by
from sentinel_market.utils.blobs import digest_blob

Outcome = Literal["slashed", "open", "refused", "undecided"]


@dataclass(frozen=True)
class Case:
    """A report with its rulings and its slash.

    Attributes:
        id: The report's digest.
        signature: The reporter's signature of `id` in hex, or None if only the chain still has the case.
        rulings: The first ruling of each judge, in the order of the feed, except those of `blind_judges`.
        slash: The slash that the court has executed, or None.
        blind_judges: The accounts that have upheld the report without a proof of their replay.
    """

    id: str
    report: Report
    signature: str | None
    rulings: tuple[RulingMessage, ...]
    slash: Slash | None
    blind_judges: tuple[str, ...] = ()

    @property
    def outcome(self) -> Outcome:
        """The case's status. A case is open until the first ruling, and while an upheld report awaits its slash."""
        outcomes = {ruling.outcome for ruling in self.rulings}
        if self.slash is not None:
            return "slashed"
        if not outcomes or "upheld" in outcomes:
            return "open"
        return "refused" if "refused" in outcomes else "undecided"

    @property
    def judges(self) -> list[str]:
        """The accounts that have ruled on the report, or have signed its slash."""
        signers = self.slash.countersigners if self.slash else ()
        return list(dict.fromkeys([*(ruling.verifier for ruling in self.rulings), *self.blind_judges, *signers]))

    @property
    def countersignatures(self) -> dict[str, bytes]:
        """The signatures that came with a proof of the replay, by account, in the order of the feed."""
        upheld = [ruling for ruling in self.rulings if ruling.outcome == "upheld"]
        return {ruling.verifier: bytes.fromhex(ruling.signature or "") for ruling in upheld}

    @property
    def unproven_signers(self) -> list[str]:
        """The slash's countersigners that have no proof in the feed. An incomplete feed puts honest ones here too."""
        if self.slash is None:
            return []
        return [account for account in self.slash.countersigners if account not in self.countersignatures]

    @property
    def needs_review(self) -> bool:
        """Whether the network's owner should look at the case, because a verifier may be at fault."""
        return self.slash is None or bool(self.blind_judges or self.unproven_signers)


def derive_replay_key(result: str) -> SigningKey:
    """Return the replay key of a step, from the secret digest of its replay (`FalseOutput.result`)."""
    return derive_key(bytes.fromhex(result), "replay")


def prove_replay(replay_key: SigningKey, case_id: str, judge: str) -> ReplayProof:
    """Sign a case and the judge's account, so that the proof fits no other case and no other judge."""
    signature = replay_key.sign(bytes.fromhex(_digest_proof(case_id, judge)))
    return ReplayProof(address=replay_key.address, signature=signature.hex())


def collect_cases(messages: Iterable[Signed[Message]], slashes: Iterable[Slash], domain: Domain) -> list[Case]:
    """Return the cases in a job's feed and on the chain, oldest first.

    A report or a countersignature that the message's own key has not signed is ignored. Whether that key may act for
    the account is not checked here. A verifier that restarts can report a lease again. Once one report has led
    to a slash, the other reports are left out unless they were refused or have a blind judge.
    """
    reports: dict[str, tuple[Report, str | None]] = {}
    rulings: dict[str, dict[str, RulingMessage]] = defaultdict(dict)
    for signed in messages:
        message = signed.message
        if isinstance(message, ReportMessage) and message.report.job == message.job:
            case_id = domain.report_digest(message.report)
            if is_signed_by(signed.signer, case_id, message.signature):
                reports.setdefault(case_id, (message.report, message.signature))
        elif isinstance(message, RulingMessage) and _is_countersigned_if_upheld(message, signed.signer):
            rulings[message.case].setdefault(message.verifier, message)

    slashes_by_case = {slash.case: slash for slash in slashes}
    for slash in slashes_by_case.values():
        reports.setdefault(slash.case, (slash.report, None))
    slashed = {slash.report.accused for slash in slashes_by_case.values()}

    cases = []
    for case_id, (report, signature) in reports.items():
        by_others = [ruling for ruling in rulings[case_id].values() if ruling.verifier != report.reporter]
        blind_judges = tuple(ruling.verifier for ruling in by_others if _is_blind(ruling, report))
        counted = tuple(ruling for ruling in by_others if ruling.verifier not in blind_judges)
        case = Case(case_id, report, signature, counted, slashes_by_case.get(case_id), blind_judges)
        if case.outcome in ("slashed", "refused") or blind_judges or report.accused not in slashed:
            cases.append(case)
    return cases


def _is_countersigned_if_upheld(ruling: RulingMessage, signer: str) -> bool:
    return ruling.outcome != "upheld" or is_signed_by(signer, ruling.case, ruling.signature or "")


def _is_blind(ruling: RulingMessage, report: Report) -> bool:
    if ruling.outcome != "upheld":
        return False
    # `report.violation` is the address of the reporter's replay key. The case id hashes the report, so a reporter
    # cannot show one address to the judge and another to the owner.
    proof = ruling.proof
    if proof is None or pad_address(proof.address) != report.violation:
        return True
    return not is_signed_by(proof.address, _digest_proof(ruling.case, ruling.verifier), proof.signature)


def _digest_proof(case_id: str, judge: str) -> str:
    return digest_blob((case_id + judge).encode())
