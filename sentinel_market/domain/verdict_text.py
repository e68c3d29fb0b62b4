"""The words of a verdict. Page, report, log and ``sentinel explain`` all take them from here.

A reason travels as one text: a plain sentence, then the numbers behind it. "It" is always the accused.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final

from sentinel_market.domain.amounts import show_amount
from sentinel_market.domain.violations import ViolationKind

MAX_REASON: Final = 500
"""Characters of a reason that the coordinator takes."""
ACQUITTED: Final = "The court overturned this verdict."
_NUMBERS: Final = " Numbers: "
_BY_KIND: Final = {
    "suspect": "Its result looked unusual, which proves nothing yet.",
    "cleared": "Its result was checked and accepted.",
    "inconclusive": "The check could not tell whether its result is right, so it loses no stake.",
    "false-alarm": "One verifier accused it, but too few others agreed.",
    "distrusted": "Its results looked unusual, so one verifier gives it no more work; it loses no stake.",
    "quarantine": "Its result differs from what the verifiers recomputed.",
    "violation": "It returned a wrong result.",
}
_CHARGES: Final = {
    ViolationKind.EQUIVOCATION: "signing two different results",
    ViolationKind.BAD_COMPUTE: "a wrong result",
    ViolationKind.BAD_AGGREGATE: "a wrong weight update",
    ViolationKind.VERIFIER_EQUIVOCATION: "signing two statements that contradict each other",
    ViolationKind.FALSE_RECORD: "signing false pay",
}
_BY_EVENT: Final = {
    "CaseArbitrating": "The case went to the arbitrators.",
    "CaseOverturned": ACQUITTED,
    "CaseInconclusive": "The arbitrators did not decide.",
    "CaseExpired": "Too few verifiers agreed, so the case was dropped.",
    "SlotEvicted": "It was gone, so it lost its place but no stake.",
}


class Finding(StrEnum):
    """What the accused did. ``{what}`` is "an output", "a gradient", ...; ``evidence.findings`` chooses one."""

    MALFORMED = "It returned {what} of the wrong shape."
    NOT_FINITE = "It returned {what} with values that are not numbers (NaN or infinity)."
    ZEROS = "It returned {what} of only zeros."
    UNCHANGED = "It returned its input unchanged, so it computed nothing."
    CONSTANT = "It returned {what} with the same number everywhere."
    FLIPPED = "It returned {what} with the sign flipped."
    SCALED = "It returned {what} that is the correct one multiplied by {factor:.4g}."
    PARTLY = "It returned {what} that is wrong in about {wrong:,} of its {size:,} numbers."
    SLIGHTLY_OFF = "It returned {what} that is only slightly wrong, but by more than rounding can explain."
    UNRELATED = "It returned {what} that does not resemble the correct one."
    OFF = "It returned {what} that differs from the correct one by {error:,.0%}."
    WRONG = "It returned {what} that differs from the correct one."
    EQUIVOCATION = "It signed two different results under the same message number."


def with_numbers(sentence: str, numbers: str) -> str:
    """One reason of both parts, cut to ``MAX_REASON`` characters."""
    return f"{sentence}{_NUMBERS}{numbers}"[:MAX_REASON]


def in_words(kind: str, reason: str) -> tuple[str, str]:
    """(sentence, numbers) of a reason. One that has only numbers gets the sentence of its ``kind``: "distrusted" or a
    ``wire.dto.VerdictName``."""
    sentence, found, numbers = reason.partition(_NUMBERS)
    return (sentence, numbers) if found else (_BY_KIND[kind], reason)


def confirmed(reason: str, verifiers: int) -> str:
    """The reason of an accusation, after so many verifiers have signed it."""
    sentence, numbers = in_words("quarantine", reason)
    return with_numbers(f"{sentence} {verifiers} verifier{'s' * (verifiers != 1)} recomputed the result.", numbers)


def punishment(slashed: int | None) -> str:
    """What a conviction cost. ``slashed`` in base units; None where the amount is not known."""
    return f"It lost {show_amount(slashed)} of its stake and is banned." if slashed else "It is banned."


def of_court(event: str, args: Mapping[str, Any]) -> str:
    """What an event of the contracts means for the accused; "" for one that is only bookkeeping."""
    if event == "ReportFiled":
        return f"It was reported for {_CHARGES[args['kind']]}."
    if event == "CaseExecuted" and args.get("slashed"):
        return punishment(args["slashed"])
    return _BY_EVENT.get(event, "")
