"""Repeats the user's code when an outside service, such as a judge model, fails for a moment."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import Any, Final

from tenacity import RetryCallState, Retrying, retry_if_exception, stop_after_attempt, wait_exponential

logger = logging.getLogger(__name__)

_ATTEMPTS: Final = 7
_FIRST_WAIT_SECONDS: Final = 1
"""The wait doubles, so all waits together outlast a rate limit of one minute."""


def call_with_retries(call: Callable[[], Any], should_retry: Callable[[BaseException], bool]) -> Any:
    """Return the result of a call, or raise the exception of its last attempt."""
    retrying = Retrying(
        retry=retry_if_exception(should_retry),
        stop=stop_after_attempt(_ATTEMPTS),
        wait=wait_exponential(_FIRST_WAIT_SECONDS),
        before_sleep=_log_retry,
        reraise=True,
    )
    return retrying(call)


def is_overloaded(error: BaseException) -> bool:
    """Return whether a service has turned a request down without running it."""
    return _http_status(error) in (429, 503, 529) or "RateLimit" in type(error).__name__


def is_transient(error: BaseException) -> bool:
    """Return whether an error may be temporary. HTTP clients share no base exception, so class names are matched."""
    status = _http_status(error)
    if status:
        return status in (408, 429) or status >= 500
    is_rate_limit = re.search(r"(?i)rate.?limit|too many requests", repr(error))
    return bool(is_rate_limit or re.search("Connect|Timeout|Transport|URLError", str(type(error).__mro__)))


def _http_status(error: BaseException) -> int:
    response = getattr(error, "response", error)
    status = getattr(response, "status_code", None) or getattr(response, "status", None)
    return status if isinstance(status, int) else 0


def _log_retry(state: RetryCallState) -> None:
    assert state.outcome is not None
    name = type(state.outcome.exception()).__name__  # The message could hold a URL with a key.
    logger.warning("A reward or the environment raised %s. Trying again in %.0f s.", name, state.upcoming_sleep)
