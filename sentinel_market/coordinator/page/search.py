"""Find what a visitor of the public web page has typed: a name, or an id in any form that the product prints."""

import re
from dataclasses import dataclass
from typing import Final, Literal

from sentinel_market.coordinator.page.runs import POOLS_PER_PAGE, RunReader

_MAX_MATCHES: Final = 20
_SEARCHED_JOBS: Final = 100
_HEX: Final = re.compile(r"(?:[a-z]+ )?(?:0x)?([0-9a-f]{4,64})(?:(?:\.\.\.?|…)([0-9a-f]{1,8}))?")
"""An id, its start, or its start and its end. A word such as "case" may precede it."""
_JOB_NUMBER: Final = re.compile(r"[1-9][0-9]{0,6}")
_STRAIGHT_QUOTES: Final = str.maketrans("\u2018\u2019\u201c\u201d", "''\"\"")
"""A phone's keyboard types curly quotes."""


@dataclass(frozen=True)
class Match:
    """A page that a search has found. `id` is an address, the id of a case, or the number of a job or a pool.

    `name` is a job's name or a run's title, or "".
    """

    kind: Literal["account", "case", "job", "run"]
    id: str
    name: str = ""


@dataclass(frozen=True, kw_only=True)
class SearchView:
    """The matches of a query. `names` has the display names from the machines' listings, by account."""

    query: str
    matches: list[Match]
    names: dict[str, str]


class SearchReader(RunReader):
    """Also searches. It finds the names of only the newest jobs, and the titles of only the newest or listed runs."""

    def search(self, query: str) -> SearchView:
        """Return the pages whose id has the query's digits, and then those whose name contains the query.

        Both are searched, because a name such as "rtx 4090" looks like the start of an id.
        """
        text = _fold(query.strip())
        numbers = range(self._chain.pools.pool_count(), 0, -1)
        pools = {number for number in (*self._listed, *numbers[:POOLS_PER_PAGE]) if number in numbers}
        digits = _HEX.fullmatch(text.removesuffix("."))
        named = self._match_name(text, pools)
        if _JOB_NUMBER.fullmatch(text) and (matches := self._match_number(int(text))):
            named = [match for match in named if match.name == text]  # Too many names contain a short number.
        else:
            matches = self._match_id(digits[1], digits[2] or "", pools) if digits else []
        matches = list(dict.fromkeys(matches + named))[:_MAX_MATCHES]
        names = self._find_names(match.id for match in matches if match.kind == "account")
        return SearchView(query=query, matches=matches, names=names)

    def _match_number(self, number: int) -> list[Match]:
        job_id = self._chain.market.find_job_id(number)
        if job_id is None:
            return []
        spec = self._history.get_spec(job_id)
        return [Match("job", str(number), spec.name if spec else "")]

    def _match_id(self, start: str, end: str, pools: set[int]) -> list[Match]:
        def fits(value: str) -> bool:
            digits = value.lower().removeprefix("0x")
            return digits.startswith(start) and digits.endswith(end)

        registry = self._chain.registry
        pattern = f"{start}%{end}"
        organizers = [organizer for _, organizer in map(self._read_addresses, pools)]
        accounts = [registry.owner(), *registry.list_verifiers(), *organizers]
        accounts += self._history.find_accounts(f"0x{pattern}", limit=_MAX_MATCHES)
        matches = [
            *(Match("account", account) for account in accounts if fits(account)),
            *(Match("case", case_id) for case_id in self._history.list_case_ids() if fits(case_id)),
        ]
        for number in self._history.find_job_numbers(pattern, limit=_MAX_MATCHES):
            matches += self._match_number(number)
        return matches

    def _match_name(self, text: str, pools: set[int]) -> list[Match]:
        matches = [Match("account", account) for account in self._database.listings.find_named(text)]
        for job in self._history.list_jobs(limit=_SEARCHED_JOBS):
            spec = self._history.get_spec(job.id)
            if spec is not None and text in _fold(spec.name):
                matches.append(Match("job", str(job.number), spec.name))
        for number in sorted(pools, reverse=True):
            _, plan, _ = self._read_opening(self._chain.pools.get_pool(number))
            if plan is not None and text in _fold(plan.proposal.title):
                matches.append(Match("run", str(number), plan.proposal.title))
        return matches


def _fold(text: str) -> str:
    return text.lower().translate(_STRAIGHT_QUOTES)
