"""Decodes text files, escapes text for a terminal, and formats durations and sizes.

humanize would show 12.01 GB as 12.0 GB, and 83 minutes as an hour. Our messages round a need up, and state times that
people pay for.
"""

import codecs
import math
import re
from collections.abc import Sequence
from typing import Final

KEY_LIKE: Final = re.compile(r"(?:0x)?[0-9a-fA-F]{48,}")
"""A private key has 64 digits, of which a paste may lose some. An address has 40."""
HIDDEN_KEY: Final = "<hidden, as it may be a private key>"
_KEY_LIKE_BYTES: Final = re.compile(r"""\bb(['"])(?:\\.|(?!\1)[^\\]){24,}+\1""")
"""How Python writes raw bytes that may be a key, which has 32 of them."""
_JOINERS: Final = "\u200c\u200d"
"""Python calls these unprintable, but they are a part of ordinary Persian words and of emoji."""


def decode_text(data: bytes) -> str:
    """Decode a file that a person saved: UTF-8, or UTF-16 with a byte-order mark.

    Raises:
        UnicodeDecodeError: The bytes are not text in that encoding.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16")
    return data.decode("utf-8-sig")


def escape_controls(text: str) -> str:
    r"""Escape line breaks and control characters, as in ``\n`` and ``\x1b``, so that they cannot steer a terminal."""
    return "".join(char if char.isprintable() or char in _JOINERS else ascii(char)[1:-1] for char in text)


def hide_keys(text: str) -> str:
    """Replace whatever may be a private key. Do this before a text is shortened, as a piece of a key is not found."""
    return KEY_LIKE.sub(HIDDEN_KEY, text)


def quote_value(value: object, limit: int = 80) -> str:
    """Return a user's value for a message: as Python writes it, without any key, and shortened."""
    try:
        text = repr(value)
    except ValueError:  # Python refuses to write an integer of over 4,300 digits.
        return "<a number too long to show>"
    return hide_keys(_KEY_LIKE_BYTES.sub(HIDDEN_KEY, text))[:limit]


def format_problems(problems: Sequence[str]) -> str:
    """Return a single problem as it is, and several as a list with one line each."""
    if len(problems) == 1:
        return problems[0]
    return "several problems:\n" + "\n".join(f"  - {problem}" for problem in problems)


def first_line(error: object) -> str:
    """Return the first line of an error's message."""
    return str(error).partition("\n")[0]


def format_duration(seconds: float) -> str:
    """Return a rough time in words. Seconds are rounded up to a multiple of five."""
    for unit, length in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 1.5 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{math.ceil(seconds / 5) * 5} seconds"


def format_gigabytes(size: float) -> str:
    """Return a number of bytes in GB, rounded up."""
    return f"{math.ceil(size / 1e8) / 10:,.1f} GB"


def format_size(size: float) -> str:
    """Return a number of bytes in KB, MB or GB, rounded up."""
    for unit, length in (("KB", 1e3), ("MB", 1e6)):
        if size <= 999 * length:
            return f"{math.ceil(size / length)} {unit}"
    return format_gigabytes(size)


def describe_shortage(resource: str, needed: int, available: int) -> str:
    """Return how many bytes of a resource, such as "disk", a job needs, and how many this machine lacks."""
    lacking = format_gigabytes(needed - available)
    return f"the job needs {format_gigabytes(needed)} of {resource}, and this machine lacks {lacking}"


def format_speed(flops: float) -> str:
    """Return a speed in TFLOP/s, or in GFLOP/s below 10 TFLOP/s."""
    if flops >= 1e13:
        return f"{flops / 1e12:,.0f} TFLOP/s"
    return f"{flops / 1e9:,.0f} GFLOP/s"


def short_address(address: str) -> str:
    """Return the start of an address, which is enough to tell the participants of a job apart."""
    return address[:8]


def format_count(number: int, noun: str) -> str:
    """Return a phrase such as "1 step" or "1,200 steps"."""
    ending = "" if number == 1 else "s"
    return f"{number:,} {noun}{ending}"


def shorten(text: str, limit: int = 200) -> str:
    """Return untrusted text as one short line that cannot steer a terminal."""
    escaped = escape_controls(text[: limit + 1])
    return escaped if len(escaped) <= limit else escaped[:limit] + "..."
