"""Reverts in words: a contract's custom error becomes a sentence with its numbers and a way out.

An error without a sentence of its own still shows its name and its named values, so that a new error of a
contract is never swallowed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache
from string import Formatter
from typing import Any, Final

from sentinel_market.chain.abis import CONTRACTS, artifact, canonical_type, signature
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.signing import checksum_address
from sentinel_market.domain.amounts import format_amount
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import Rejected
from sentinel_market.ports import DrawPhase

Values = Mapping[str, Any]

JOB_STATES: Final = ("none", "open", "active", "closing", "settled", "cancelled")
SLOT_STATES: Final = (
    "vacant",
    "claimed",
    "active",
    "exiting",
    "cooling",
    "released",
    "evicted",
    "terminated",
)
SEAT_STATES: Final = ("free", "seated", "released", "terminated")
_DRAWS: Final = {
    DrawPhase.IDLE: "nobody is a candidate now",
    DrawPhase.APPLYING: "others may still apply",
    DrawPhase.SEALED: "all candidates have applied and are about to be drawn",
    DrawPhase.RANKING: "the candidates show their ranks",
    DrawPhase.TAKING: "those who are drawn take their seats",
}
CASE_STATES: Final = ("none", "appealable", "arbitrating", "upheld", "overturned", "inconclusive", "executed")
RECORD_STATES: Final = ("none", "waiting", "held", "active", "void")
RULINGS: Final = ("none", "upheld", "overturned", "unserved")
_PANICS: Final = {
    0x01: "assertion failed",
    0x11: "overflow or underflow",
    0x12: "division by zero",
    0x32: "out of range",
}


_FAR: Final = 253_402_300_800
"""The year 10000 in Unix seconds: no calendar of Python reaches it, but the deadline of a job may."""


def _t(amount: int) -> str:
    return f"{format_amount(amount)} tokens"


def _at(seconds: int) -> str:
    if seconds >= _FAR:
        return "a time that is not set yet, or thousands of years away"
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def _in(until: int, now: int) -> str:
    return f"{_at(until)}, in {until - now} s" if now < until < _FAR else _at(until)


def _lacks_stake(v: Values) -> str:
    return (
        f"{v['account']} has {_t(v['had'])} of free stake and needs {_t(v['needed'])}: deposit "
        f"{_t(v['needed'] - v['had'])} more (`sentinel stake deposit`)"
    )


def _record_state(v: Values) -> str:
    return {
        "none": "no such record is posted for this job; `sentinel pay claim` posts the one that you hold",
        "waiting": f"the record pays from {_at(v['activeAt'])} on; claim then",
        "held": "a case about a false record holds this record; claim when it has ended (`sentinel case list`)",
        "active": f"the time to complain about this record ended at {_at(v['activeAt'])}; it pays now",
        "void": "the record is void, because a quorum of the job's verifiers was slashed; older records still pay",
    }[RECORD_STATES[v["had"]]]


TIMES: Final = frozenset({"activeAt", "deadline", "from", "maturesAt", "nowAt", "until"})
"""Values that are times, on the contracts' clock."""
CHAIN_TIMES: Final = frozenset({"AreaPaused", "PauseTooSoon"})
"""Errors whose times are the chain's."""


SENTENCES: Final[dict[str, str | Callable[[Values], str]]] = {
    # vault
    "InsufficientFreeStake": _lacks_stake,
    "SeatStakeMissing": lambda v: f"a seat locks its stake and a reserve for its bonds: {_lacks_stake(v)}",
    "StakeTooYoung": (
        "{account} needs {needed:tokens} of old stake, for this seat and for what is locked already, and has "
        "{had:tokens}; all of its stake is old enough from {from:in} on: apply again then"
    ),
    "InsufficientCredit": "{account} has {had:tokens} of credit, {needed:tokens} were asked for",
    "UnknownUnbond": "{account} has no open unbonding request {id}; see `sentinel stake show`",
    "NotMatured": "the stake is unbonding until {maturesAt:in}; withdraw it then",
    "Banned": "{account} is banned: it can unbond and claim earned pay, but not work or report",
    "ZeroAmount": "an amount of 0 makes no sense here; give a larger one",
    "SignerTaken": "the hot key {signer} belongs or belonged to {owner}; make a new one",
    "SignerIsAccount": "the hot key {signer} must differ from the cold account",
    "GrantExpired": "the grant of the hot key ended at {deadline:at}; sign a new one",
    "BadGrantSignature": "the grant must be signed by {expected}, but {recovered} signed it",
    "LockNotLive": "this stake is released already; see `sentinel stake show`",
    "LockOnHold": "{holds} open case(s) hold this stake; it is free when they have ended",
    "LockPledged": "{pledged:tokens} of this stake are bonds in cases; settle them first (`sentinel case settle`)",
    "JobLimitExceeded": (
        "{account} would have {needed:tokens} locked in this job, and its limit for one job is {limit:tokens}: raise "
        "it with `sentinel stake limit NAME --per-job {needed:amount}`"
    ),
    "TotalLimitExceeded": (
        "{account} would have {needed:tokens} locked in all, and its limit is {limit:tokens}: raise it with "
        "`sentinel stake limit NAME --total {needed:amount}`"
    ),
    # market
    "Expelled": "a case ended a slot of {account} in job {jobId}, so it cannot work there again; choose another job",
    "CloseRequestOpen": (
        "a verifier has requested to close job {jobId} already; run `sentinel job settle NAME {jobId}` from "
        "{until:at} on"
    ),
    "BadTerm": "{name} = {had} is out of bounds: {low} to {high} (base units, seconds, bytes)",
    "UnknownJob": "there is no job {jobId}; see `sentinel job list`",
    "WrongJobState": "job {jobId} is {had:job}, which does not allow this",
    "NotSubmitter": "job {jobId} was posted by another account than {caller}",
    "UnknownSlot": lambda v: f"job {v['jobId']} has slots 0 to {v['numSlots'] - 1}, not {v['slot']}",
    "NotSeat": "{caller} does not hold seat {seat} of job {jobId}",
    "EndpointTooLong": "an endpoint of {length} bytes is too long; the limit is {limit}",
    "WrongSeatState": "seat {seat} of job {jobId} is {had:seat}, which does not allow this",
    "SlotTaken": "slot {slot} of job {jobId} is held by {holder}; `sentinel slot list` shows vacant ones",
    "StageHeld": "{account} holds a slot of stage {stage} already; one replica of a stage each",
    "SeatHeld": "{account} has a seat of job {jobId} already",
    "WorkerOfJob": "{account} has worked in job {jobId} and cannot judge it; use another identity",
    "WrongDrawPhase": "the draw of seats of job {jobId}: {had:draw}",
    "IsCandidate": "{account} is a candidate for a seat of job {jobId} already",
    "NotCandidate": "{account} is no candidate for a seat of job {jobId} in this round; apply in the next one",
    "NotDrawn": (
        "{account} was not drawn: job {jobId} had {candidates} candidates for {places} seats. Nothing of its stake is "
        "locked for it"
    ),
    "SeedUnknown": "the draw waits for the block after {seedBlock}; draw then",
    "SeatsMissing": (
        "job {jobId} has {taken} of {numSeats} verifiers: they decide nothing before all are there, or a quorum "
        "is there at the claim deadline"
    ),
    "SeatsBound": (
        "the verifiers of job {jobId} are complete, or its claim deadline is over: nobody can take over a seat now. "
        "Its stake is free when the job is settled or cancelled (`sentinel seat release`)"
    ),
    "NoSeatLeft": "all {numSeats} seats of job {jobId} are taken",
    "NoHotKey": "{account} has no hot key on chain; run `sentinel stake deposit`, which registers it",
    "NotHolder": "{caller} does not hold slot {slot} of job {jobId}",
    "WrongSlotState": "slot {slot} of job {jobId} is {had:slot}, which does not allow this",
    "WrongNonce": "slot {slot} of job {jobId} is under nonce {had}, not {asked}",
    "TooLate": "the time for this ended at {until:at}",
    "TooEarly": "this is possible from {from:in}",
    "CasesOpen": "{openCases} case(s) of job {jobId} are still open; see `sentinel case list`",
    "QuorumMissing": "{had} signature(s) of seats are not enough, {needed} are needed",
    "BadSeatSignature": "the signature of seat {seat} is of {recovered}, not of its hot key {expected}",
    "NothingDue": "nothing is due on job {jobId} now",
    # escrow
    "LeavesNotAscending": "a record lists each account once, in ascending order, but {next} follows {previous}",
    "RateExceeded": (
        "the record promises {asked:tokens}, and the job may promise {allowed:tokens} by now; post it later, or an "
        "older record if the job is closed"
    ),
    "RecordKnown": "the record {recordId:hex} is posted already; claim from it (`sentinel pay claim`)",
    "QuorumSlashed": (
        "a quorum of the verifiers of job {jobId} was slashed, so it takes no more records; those that were active "
        "before still pay (`sentinel pay claim`)"
    ),
    "WrongRecordState": _record_state,
    "RecordsWaiting": "the job's records wait until {until:in}; settle it then",
    "TotalExceeded": (
        "the job's records promise {total:tokens} in all, and claims would reach {asked:tokens}; half a year after a "
        "job is settled, what nobody claimed can be refunded"
    ),
    "NothingToPay": "there is nothing to pay out (any more)",
    # court
    "KindNotSupported": (
        "a case of kind {kind:kind} does not begin like this: equivocation goes through the evidence desk, a false "
        "record through a complaint (`sentinel case complain`)"
    ),
    "WrongAccused": (
        "id {accusedId} with nonce {nonce} names nobody who can be accused of {kind:kind}; the seat may be slashed "
        "already (`sentinel seat list`)"
    ),
    "NotConcerned": (
        "{account} cannot file this complaint: use the submitter of job {jobId}, or one of its workers or verifiers "
        "who is not accused"
    ),
    "EarlierCaseOpen": "the earlier case {earlier:hex} is about the same stake; try again when it is decided",
    "EarlierReportOpen": "the earlier report {earlier:hex} is about the same stake; try again when it is executed",
    "UnknownCase": "there is no case {caseId:hex}",
    "WrongCaseState": "case {caseId:hex} is {had:case}, which does not allow this",
    "VotesMissing": (
        "{had} vote(s) count and {needed} are needed. A seat does not count if it has voted, is accused or slashed, or "
        "has no reserve left for the bond. Without a quorum, complain (`sentinel case complain`)"
    ),
    "ReportExpired": "the report was good until {deadline:at}; sign a new one",
    "BadReportSignature": "the report of seat {seat} is signed by {recovered}, not by its hot key {expected}",
    "NoBond": "seat {seat} has no bond in case {caseId:hex} (any more)",
    "NotEquivocal": "both messages are the same one",
    "BadWorkerSignature": "the message is signed by {recovered}, not by the slot's hot key {expected}",
    # arbitrator
    "NoCommittee": "the job was posted before its arbitrator had a committee, so nobody can hear this case",
    "UnknownDispute": "case {caseId:hex} is not in arbitration",
    "AlreadyRuled": "case {caseId:hex} is ruled already: {ruling:ruling}",
    "TooFewVerdicts": "{had} verdict(s) of members are not enough, {needed} are needed",
    "MemberIsParty": "member {member} ({account}) is a party of this case and may not judge it",
    "VerdictExpired": "the verdict was good until {deadline:at}; sign a new one",
    "BadVerdictSignature": "the verdict of member {member} is signed by {recovered}, not by {expected}",
    "NoFeeDue": "nothing (more) is due to member {member} in case {caseId:hex} now",
    # clock and governance
    "AreaPaused": "the market is paused until {until:at} at the latest; all deadlines stand still, try again then",
    "PauseTooLong": "a pause lasts at most {longest} s, not {asked}",
    "PauseTooSoon": "after a pause the market is open for as long as that was; pause again from {from:in} on",
    "NotPaused": "the market is not paused",
    "NotGuardian": "{caller} is no guardian of this market",
    "SlashRateExceeded": "too much stake is slashed at once; {amount:tokens} more can be from {from:in} on",
    "AccessManagerUnauthorizedCall": "{caller} is no governor of this market",
    "AccessManagerUnauthorizedCancel": "{msgsender} may not cancel this",
    "AccessManagerNotReady": "the notice is not over yet; see `sentinel govern show`",
    # params, token
    "UnknownVersion": "there is no parameter set {version}; the newest is {latest}",
    "UnbondingTooShort": ("unbonding = {had} s is shorter than evidenceTail, appeal, arbitration and margin: {needed}"),
    "OutOfBounds": "{name} = {had} is out of bounds: {low} to {high}",
    "FaucetLimit": "the faucet gives at most {limit:tokens} at a time, not {asked:tokens}",
    "ERC20InsufficientBalance": (
        "{sender} holds {balance:tokens}, {needed:tokens} are needed (local network: `sentinel faucet`)"
    ),
    "ERC20InsufficientAllowance": "{spender} may take {allowance:tokens}, {needed:tokens} are needed: approve it first",
    "AccessManagedUnauthorized": "{caller} has no role that allows this",
}


def _state(names: Sequence[str]) -> Callable[[int], str]:
    return lambda index: names[index] if index < len(names) else f"in state {index}"


def _hex(value: bytes) -> str:
    return "0x" + value.hex()


_FORMS: Final[dict[str, Callable[[Any], str]]] = {
    "": str,
    "tokens": _t,
    "amount": format_amount,
    "at": _at,
    "hex": _hex,
    "job": _state(JOB_STATES),
    "slot": _state(SLOT_STATES),
    "seat": _state(SEAT_STATES),
    "draw": _state([_DRAWS[phase] for phase in DrawPhase]),
    "case": _state(CASE_STATES),
    "kind": _state([kind.label for kind in ViolationKind]),
    "ruling": _state(RULINGS),
}
"""How a sentence shows a value: ``{had:tokens}``. ``{until:in}`` is a time, and how far it is away."""


class _Formatter(Formatter):
    def __init__(self, values: Values) -> None:
        self._values = values

    def format_field(self, value: Any, format_spec: str) -> str:
        return _in(value, self._values["nowAt"]) if format_spec == "in" else _FORMS[format_spec](value)


def _told(name: str, values: Values) -> str:
    sentence = SENTENCES[name]
    return _Formatter(values).vformat(sentence, (), values) if isinstance(sentence, str) else sentence(values)


@cache
def _table() -> dict[bytes, dict[str, Any]]:
    """Selector -> ABI entry, over the errors of all contracts."""
    table: dict[bytes, dict[str, Any]] = {}
    for name in CONTRACTS:
        for item in artifact(name).items("error"):
            table[keccak256(signature(item).encode())[:4]] = item
    return table


def error_names() -> set[str]:
    """All custom errors of all contracts."""
    return {item["name"] for item in _table().values()}


def decode(data: bytes) -> tuple[str, dict[str, Any]] | None:
    """Name and values of a custom error; None when no contract of ours has it."""
    from eth_abi.abi import decode as abi_decode
    from eth_abi.exceptions import DecodingError

    item = _table().get(data[:4])
    if item is None:
        return None
    try:
        values = abi_decode([canonical_type(part) for part in item["inputs"]], data[4:])
    except DecodingError:
        return None
    names = [part["name"] or str(index) for index, part in enumerate(item["inputs"])]
    return item["name"], {
        name: checksum_address(bytes.fromhex(value[2:])) if part["type"] == "address" else value
        for name, value, part in zip(names, values, item["inputs"], strict=True)
    }


def rejected(data: bytes, *, intent: str = "", fallback: str = "", behind: int = 0) -> Rejected:
    """The error to raise for revert data. ``intent`` says what was tried; it leads the message. ``behind``: seconds by
    which the contracts' clock is behind the chain's; the message gives times of the chain."""
    name, text = "Reverted", fallback or "the contract gave no reason"
    values: dict[str, Any] = {}
    found = decode(data)
    if found is not None:
        name, values = found
        shown = ", ".join(f"{key}={_hex(v) if isinstance(v, bytes) else v}" for key, v in values.items())
        told = values if name in CHAIN_TIMES else {k: v + behind if k in TIMES else v for k, v in values.items()}
        text = _told(name, told) if name in SENTENCES else f"{name}({shown})"
    elif data[:4] == bytes.fromhex("08c379a0"):
        name, text = "Error", _string(data[4:]) or text
    elif data[:4] == bytes.fromhex("4e487b71") and len(data) >= 36:
        code = int.from_bytes(data[4:36], "big")
        name, text = "Panic", f"a bug in the contract: {_PANICS.get(code, f'panic {code:#x}')}"
    elif data:
        text = f"unknown error {_hex(data[:4])}"
    return Rejected(name, f"{intent}: {text}" if intent else text, values)


def refused(name: str, **values: Any) -> Rejected:
    """The same for what a contract would refuse, and that is known before it is asked."""
    return Rejected(name, _told(name, values), values)


def _string(data: bytes) -> str:
    length = int.from_bytes(data[32:64], "big") if len(data) >= 64 else 0
    return data[64 : 64 + min(length, 1024)].decode("utf-8", "replace")
