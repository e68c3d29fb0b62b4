"""The tables of ``docs/economics.md``. ``python -m tests.economics.coalitions`` writes them into the page."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from fractions import Fraction
from functools import cache
from pathlib import Path

from tests.economics import attacks
from tests.economics.attacks import DAY, Attack, Price
from tests.economics.jobs import PUBLIC, TOKEN, Job, corner_jobs, default_job

PAGE = Path(__file__).parents[2] / "docs" / "economics.md"
GROUPS: dict[Sequence[Attack], tuple[str, Callable[[Job, Price], int]]] = {
    # The attacks of each table, and what their result is compared with.
    attacks.LOSING: ("the cost", lambda _, price: price.cost),
    attacks.WITHOUT_QUORUM: ("the budget", lambda job, _: job.budget),
    attacks.COORDINATOR: ("the voters' bonds", lambda job, _: job.quorum * job.slot.vote_bond),
    attacks.ON_BUDGET: ("the quorum's locks", lambda job, _: job.quorum_locks),
    attacks.ON_STAKES: ("the quorum's locks", lambda job, _: job.quorum_locks),
    attacks.STOLEN_KEY: ("the limit", lambda job, _: attacks.key_limit(job)),
    attacks.GOVERNOR: ("all locks in the job", lambda job, _: attacks.all_locks(job)),
}


@cache
def corners() -> list[Job]:
    return list(corner_jobs())


@cache
def worst(attack: Attack) -> Fraction:
    """The attacker's best result in any corner, as a part of what its table compares with."""
    measure = next(measure for group, (_, measure) in GROUPS.items() if attack in group)
    return max(Fraction((price := attack(job)).net, measure(job, price)) for job in corners())


def tokens(amount: int) -> str:
    return f"{round(amount / TOKEN, 2):g}"


def _signed(number: float) -> str:
    return f"{round(number, 2):+g}".replace("-", "−")


def _table(head: str, rows: Sequence[str]) -> str:
    return "".join(f"| {row} |\n" for row in (head, " | ".join(["---"] * (head.count("|") + 1)), *rows))


def _row(attack: Attack) -> str:
    price = attack(default_job())
    share = _signed(math.ceil(100 * worst(attack)))
    return f"{attack.__doc__} | {tokens(price.gain)} | {tokens(price.cost)} | {_signed(price.net / TOKEN)} | {share} %"


def _delays() -> str:
    longest = attacks.delays(default_job(), dict.fromkeys(PUBLIC, 365 * DAY))
    rows = [
        f"{what} | {tokens(cost)} | {seconds / DAY:g} | {longest[what][1] // DAY}"
        for what, (cost, seconds) in attacks.delays(default_job(), PUBLIC).items()
    ]
    return _table("who | what | cost | days at most | with the longest windows", rows)


def page() -> str:
    """The page with its tables computed anew."""
    tables = [
        _table(f"who | what | gain | cost | result | worst case, of {name}", [_row(attack) for attack in group])
        for group, (name, _) in GROUPS.items()
    ]
    texts = re.split(r"(?m)(?:^\|.*\n)+", PAGE.read_text())
    return "".join(text + table for text, table in zip(texts, [*tables, _delays(), ""], strict=True))


if __name__ == "__main__":
    PAGE.write_text(page())
