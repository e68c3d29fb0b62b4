"""The form of ``summary.json``, and what must hold between its numbers."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

_ADDRESS: Final = re.compile(r"0x[0-9a-fA-F]{40}")
_AMOUNT: Final = re.compile(r"0|[1-9][0-9]{0,77}")


Check = Callable[[Any], bool]


def _whole(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0


def _number(value: Any) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value) and value >= 0


def _text(value: Any) -> bool:
    return isinstance(value, str) and bool(value)


def _flag(value: Any) -> bool:
    return isinstance(value, bool)


def _address(value: Any) -> bool:
    return isinstance(value, str) and _ADDRESS.fullmatch(value) is not None


def _amount(value: Any) -> bool:
    return isinstance(value, str) and _AMOUNT.fullmatch(value) is not None


def _or_null(check: Check) -> Check:
    return lambda value: value is None or check(value)


def _share(value: Any) -> bool:
    return _number(value) and value <= 1


_WORKER: Final[Mapping[str, Check]] = {
    "address": _address,
    "stage": _whole,
    "replica": _whole,
    "attack": _or_null(_text),
    "quarantined_at_step": _or_null(_whole),
    "banned": _flag,
    "banned_at_step": _or_null(_whole),
    "reason": _or_null(_text),
    "stake_before": _amount,
    "stake_after": _amount,
    "paid": _amount,
}
_VERIFIER: Final[Mapping[str, Check]] = {"address": _address, "paid": _amount}
_KILLED: Final[Mapping[str, Check]] = {"role": _text, "step": _whole, "back_at_step": _or_null(_whole)}
_JOB: Final[Mapping[str, Check]] = {
    "id": _whole,
    "budget": _amount,
    "paid": _amount,
    "refunded": _amount,
    "fee": _amount,
}
_LOSS: Final[Mapping[str, Check]] = {
    "verified": _or_null(_number),
    "clean": _or_null(_number),
    "unverified": _or_null(_number),
}
_TASK: Final[Mapping[str, Check]] = {"exact_before": _share, "exact_after": _share}
_DETECTION: Final[Mapping[str, Check]] = {
    "median_steps_to_quarantine": _or_null(_number),
    "max_seconds_to_ban": _or_null(_number),
}


def _contracts(value: Any) -> bool:
    return isinstance(value, dict) and bool(value) and all(_text(key) and _address(one) for key, one in value.items())


_CHAIN: Final[Mapping[str, Check]] = {"rpc": _text, "chain_id": _whole, "contracts": _contracts}
_TOP: Final[Mapping[str, Check]] = {
    "seed": _whole,
    "task": lambda value: isinstance(value, dict),
    "result": _text,
    "steps": _whole,
    "tokens_per_second": _number,
    "verification_share": _share,
    "val_loss": lambda value: isinstance(value, dict),
    "workers": lambda value: isinstance(value, list),
    "verifiers": lambda value: isinstance(value, list),
    "killed": lambda value: isinstance(value, list),
    "job": lambda value: isinstance(value, dict),
    "chain": lambda value: isinstance(value, dict),
    "detection": lambda value: isinstance(value, dict),
}


def check_summary(summary: Mapping[str, Any]) -> list[str]:
    """What is wrong with a summary: missing, unknown or malformed keys, and sums that do not hold."""
    found = _shape(summary, _TOP, "")
    parts = {"val_loss": _LOSS, "job": _JOB, "chain": _CHAIN, "detection": _DETECTION, "task": _TASK}
    for key, checks in parts.items():
        if isinstance(summary.get(key), dict):
            found += _shape(summary[key], checks, f"{key}.")
    for key, checks in (("workers", _WORKER), ("verifiers", _VERIFIER), ("killed", _KILLED)):
        rows = summary.get(key)
        for index, row in enumerate(rows if isinstance(rows, list) else []):
            name = f"{key}[{index}]."
            found += _shape(row, checks, name) if isinstance(row, dict) else [f"{name[:-1]} is not an object"]
    return found or _sums(summary)


def _shape(value: Mapping[str, Any], checks: Mapping[str, Check], prefix: str) -> list[str]:
    found = [f"{prefix}{key} is missing" for key in checks if key not in value]
    found += [f"{prefix}{key} is not part of a summary" for key in value if key not in checks]
    return found + [
        f"{prefix}{key} = {value[key]!r:.80} is not valid"
        for key in checks
        if key in value and not checks[key](value[key])
    ]


def _sums(summary: Mapping[str, Any]) -> list[str]:
    job = {key: int(summary["job"][key]) for key in ("budget", "paid", "refunded", "fee")}
    found = []
    if job["budget"] != job["paid"] + job["refunded"] + job["fee"]:
        found.append(f"job: budget {job['budget']} is not paid + refunded + fee")
    people = [*summary["workers"], *summary["verifiers"]]
    drawn = sum(int(row["paid"]) for row in people)
    if drawn > job["paid"]:
        found.append(f"job.paid = {job['paid']} is less than the {drawn} that workers and verifiers were paid")
    addresses = [row["address"].lower() for row in people]
    if len(set(addresses)) != len(addresses):
        found.append("an address appears twice among workers and verifiers")
    for row in summary["workers"]:
        name, slashed = row["address"], int(row["stake_before"]) - int(row["stake_after"])
        if row["banned"] and (row["banned_at_step"] is None or row["reason"] is None):
            found.append(f"{name}: banned without step or reason")
        if row["banned"] and slashed <= 0:
            found.append(f"{name}: banned, but its stake did not shrink")
        if not row["banned"] and (row["banned_at_step"] is not None or slashed != 0):
            found.append(f"{name}: not banned, but it has a step of a ban or lost stake")
        if row["banned"] and row["quarantined_at_step"] is None:
            found.append(f"{name}: banned without a quarantine")
    return found
