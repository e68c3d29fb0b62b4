"""The working hours of a machine, such as `mon-fri 18:00-08:00`, in the machine's local time."""

import math
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from sentinel_market.utils.errors import ConfigError

_DAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_DAY_MINUTES: Final = 24 * 60
_WEEK_MINUTES: Final = 7 * _DAY_MINUTES
_DAY: Final = "|".join(_DAYS)
_DAY_RANGE: Final = f"(?:{_DAY})(?:-(?:{_DAY}))?"
_TIME: Final = "(?:[01]?[0-9]|2[0-3]):[0-5][0-9]|24:00"
_WINDOW: Final = re.compile(f"(?P<days>{_DAY_RANGE}(?:,{_DAY_RANGE})*)? *(?:(?P<start>{_TIME})-(?P<end>{_TIME}))?")


@dataclass(frozen=True)
class WorkingHours:
    """A weekly schedule, stored as the non-working minutes from Monday 00:00. The default has none."""

    closed_minutes: frozenset[int] = frozenset()

    @classmethod
    def parse(cls, windows: Iterable[str]) -> WorkingHours:
        """Return the union of windows such as `22:00-07:00`, `sat,sun` or `mon-fri 18:00-08:00`.

        Without any window, the machine always works. A window that passes midnight belongs to its first day.

        Raises:
            ConfigError: A window is not valid.
        """
        minutes = {minute for window in windows for minute in _list_minutes(window)}
        return cls(frozenset(range(_WEEK_MINUTES)) - minutes) if minutes else cls()

    def is_open(self, now: datetime) -> bool:
        """Return whether the machine works at this local time."""
        return _minute_of_week(now) not in self.closed_minutes

    def seconds_left(self, now: datetime) -> float:
        """Return the time until the machine stops working. The time is 0 outside the hours, and may be infinite."""
        minute = _minute_of_week(now)
        minutes = min(((closed - minute) % _WEEK_MINUTES for closed in self.closed_minutes), default=math.inf)
        return max(0, 60 * minutes - now.second)

    def next_start(self, now: datetime) -> str:
        """Return the first working minute from now on, such as `Mon 22:00`."""
        minutes = ((_minute_of_week(now) + offset) % _WEEK_MINUTES for offset in range(_WEEK_MINUTES))
        first_open = next(minute for minute in minutes if minute not in self.closed_minutes)
        day, minute = divmod(first_open, _DAY_MINUTES)
        return f"{_DAYS[day].title()} {minute // 60:02}:{minute % 60:02}"


def _list_minutes(window: str) -> Iterator[int]:
    match = _WINDOW.fullmatch(window.strip().lower())
    if match is None or not match[0]:
        raise ConfigError(f"--hours is {window!r}; write it like 22:00-07:00, sat,sun or 'mon-fri 18:00-08:00'")
    start = _parse_time(match["start"] or "00:00")
    end = _parse_time(match["end"] or "24:00")
    # A window whose end equals its start lasts a whole day. Both times and days can wrap around.
    length = (end - start) % _DAY_MINUTES or _DAY_MINUTES
    for days in (match["days"] or "mon-sun").split(","):
        first = _DAYS.index(days[:3])
        last = _DAYS.index(days[-3:])
        num_days = (last - first) % 7 + 1
        for day in range(first, first + num_days):
            opens_at = day * _DAY_MINUTES + start
            for offset in range(length):
                yield (opens_at + offset) % _WEEK_MINUTES


def _parse_time(text: str) -> int:
    hours, minutes = text.split(":")
    return 60 * int(hours) + int(minutes)


def _minute_of_week(now: datetime) -> int:
    return now.weekday() * _DAY_MINUTES + 60 * now.hour + now.minute


def local_time() -> datetime:
    """Return the time in this machine's time zone."""
    return datetime.now().astimezone()
