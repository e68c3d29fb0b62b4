r"""Finds the `\boxed{}` answer of a solution, and compares two answers in LaTeX.

Answers are normalized, and then evaluated with a fixed pseudorandom value for each variable, so equivalent expressions
agree without a computer algebra system. The arithmetic is decimal, and so the same on every machine. Anything that
cannot be evaluated, such as `\sin x` or `10^{100}`, is compared as normalized text.

SymPy is not used, because it has no bound on its time, and its results change with its version.
"""

from __future__ import annotations

import hashlib
import re
from collections import deque
from decimal import Context, Decimal, DivisionByZero, InvalidOperation, Overflow, Subnormal, localcontext
from typing import Final

_MAX_CHARACTERS: Final = 1000
"""The length of the longest answer that is normalized."""
_MAX_TOKENS: Final = 120
"""The length of the longest answer that is evaluated. This bounds the time and the depth of the recursion."""
# Values stay between 1e-40 and 1e40, and are compared to 60 places. The other digits absorb rounding errors.
_ARITHMETIC: Final = Context(prec=120, Emin=-40, Emax=40, traps=[DivisionByZero, InvalidOperation, Overflow, Subnormal])
_PLACES: Final = Decimal("1e-60")

# These substitutions normalize the notation of an answer, in this order.
_REWRITES: Final = tuple(
    (re.compile(pattern, re.ASCII), replacement)
    for pattern, replacement in (
        (r"\\\\", ", "),  # The rows of a matrix are a tuple.
        (r"\\begin\{[pb]matrix\}", "("),
        (r"(,\s*)?\\end\{[pb]matrix\}", ")"),
        (r"(?<=\d)(,\\!\s*|\{,\}|\\,)(?=\d{3})", ""),
        (r"\\(left|right|displaystyle|q?quad)(?![a-z])|\\[ !,;:()\[\]]|\\?[$%]|~|\^\s*\{\\circ\}|\^\s*\\circ|°", " "),
        (r"\\[dt]frac", r"\\frac"),
        (r"\\(mbox|textbf|textrm)", r"\\text"),
        (r"\\text\{\s*(and|or)\s*\}", ", "),
        (r"\\(cdot|times)(?![a-z])|\u00d7", "*"),
        (r"\u2212", "-"),
        (r"(^|[(\[,])\s*\+", r"\1"),
        (r"\\([lgn]e)q(?![a-z])", r"\\\1"),
        (r"π", r"\\pi "),
        (r"(?<=\d) +(\d+)/(\d+)", r"\\frac{\1}{\2}"),
        (r"^\s+|(?<![\s.])[\s.]+$", ""),
    )
)
# This matches a leading "x =" or "x \in".
_VARIABLE: Final = re.compile(r"(?:^|(?<=,))\s*(\\[a-z]+|[a-zA-Z])(_\w)?(\(\w+\))?\s*(=|\\in(?![a-z]))", re.ASCII)
# This matches a trailing unit such as "\text{ cm}^2", but no word that changes the value, such as "million".
_UNIT: Final = re.compile(
    r"(?<=\S)\s*\\(text|mathrm)\{(?![^}]*(illion|thousand|hundred|\b(or|p?i|e)\b))[a-zA-Z ./]+\}(\^\{?\d\}?)?$",
    re.ASCII,
)
_THOUSANDS: Final = re.compile(r"\s*-?[1-9]\d{0,2}(,\d{3})+(\.\d+)?\s*", re.ASCII)
_FONT: Final = re.compile(r"\\(?:text|mathrm|mathbf)\s*\{([^{}]*)\}", re.ASCII)
_TOKEN: Final = re.compile(r"\\[a-zA-Z]+|\\?\S", re.ASCII)
_BRACED_TOKEN: Final = re.compile(r"(?<!\\)\{\s*(\\[a-zA-Z]+|\w)\s*\}", re.ASCII)
_INTEGER: Final = re.compile(r"-?\d+(\.0*)?", re.ASCII)
_NUMBER: Final = re.compile(r"-?([\d.]+(/\d+)?|\d*\\frac(\d|\{-?\d+\}){2})", re.ASCII)
_MIXED_NUMBER: Final = re.compile(r"(-?)(\d+)(\\frac(?:\d|\{\d+\}){2})", re.ASCII)
_SYMBOL: Final = re.compile(r"[a-zA-Z]|\\(pi|alpha|beta|theta)")
_DIGITS: Final = frozenset("0123456789.")
_OPENING: Final = frozenset(("(", "[", "{", r"\{"))
_CLOSING: Final = frozenset((")", "]", "}", r"\}"))


def inside_braces(text: str) -> str:
    """Given the text after an opening brace, return the part before the matching closing brace, or "" if it is open."""
    depth = 1
    for match in re.finditer(r"\\.|[{}]", text):
        if match[0] == "{":
            depth += 1
        elif match[0] == "}":
            depth -= 1
        if not depth:
            return text[: match.start()]
    return ""


def unbox(text: str) -> str:
    r"""Return the content of the last `\boxed{}`, "" if it is not closed, or the whole text if it has no box."""
    normalized = re.sub(r"\\(boxed|fbox) ?\{", r"\\boxed{", text)
    _, box, rest = normalized.rpartition(r"\boxed{")
    return inside_braces(rest) if box else text


def are_equivalent(answer: str, reference: str) -> bool:
    """Return whether two answers in LaTeX have the same value. It never raises."""
    if max(len(answer), len(reference)) > _MAX_CHARACTERS:
        return answer == reference
    texts = [answer, reference]
    for pattern, replacement in _REWRITES:
        texts = [pattern.sub(replacement, text) for text in texts]
    for optional in (_VARIABLE, _UNIT):  # "x = 5" matches "5", but does not match "y = 5".
        if not all(map(optional.search, texts)):
            texts = [optional.sub("", text) for text in texts]
    given, expected = map(_tokenize, texts)
    if not given or not expected:
        return False
    if max(len(given), len(expected)) > _MAX_TOKENS:
        return given == expected
    # A plain number must be answered with a plain number. Otherwise copying a question such as "6 * 7" would score.
    for form in (_INTEGER, _NUMBER):
        if form.fullmatch("".join(expected)) and not form.fullmatch("".join(given)):
            return False
    with localcontext(_ARITHMETIC):
        return _canonical(given) == _canonical(expected)


def _tokenize(text: str) -> list[str]:
    """Split an answer into TeX's tokens: commands and single characters."""
    if _THOUSANDS.fullmatch(text):
        text = text.replace(",", "")
    text = _FONT.sub(r" \1 ", text)
    text = _BRACED_TOKEN.sub(r" \1 ", text)
    return _TOKEN.findall(text)


def _canonical(tokens: list[str]) -> str:
    """Return a text that equivalent answers share. Order matters in tuples and intervals, but not in lists and sets."""
    for separator in (",", r"\cup", "=", "&"):
        parts = _split(tokens, separator)
        if len(parts) > 1:
            items = [_canonical(part) for part in parts]
            if separator in (",", r"\cup"):
                items.sort()
            return "<" + separator.join(items) + ">"
    if tokens[:1] == [r"\{"] and tokens[-1] == r"\}":
        return _canonical(tokens[1:-1])
    if tokens and tokens[0] in _OPENING and tokens[-1] in _CLOSING:
        parts = _split(tokens[1:-1], ",")
        if len(parts) > 1:
            return tokens[0] + ",".join(map(_canonical, parts)) + tokens[-1]
    text = "".join(tokens)
    if re.fullmatch("[a-zA-Z]{2,}", text):  # A word is not a product of variables: "east" is not "seat".
        return text.lower()
    mixed = _MIXED_NUMBER.fullmatch(text)
    if mixed:
        tokens = _TOKEN.findall(mixed.expand(r"\1(\2+\3)"))
    try:
        value = _sum(deque([*tokens, ""]), end="")
        return str(value.quantize(_PLACES) + 0)  # Adding 0 removes the sign of -0.
    except (ArithmeticError, IndexError, ValueError):
        return " ".join(tokens)


def _split(tokens: list[str], separator: str) -> list[list[str]]:
    """Split tokens at each separator that is outside all brackets."""
    parts: list[list[str]] = [[]]
    depth = 0
    for token in tokens:
        if token in _OPENING:
            depth += 1
        elif token in _CLOSING:
            depth -= 1
        if token == separator and not depth:
            parts.append([])
        else:
            parts[-1].append(token)
    return parts


# ---- A recursive descent parser. Each function consumes tokens, and raises if it cannot evaluate them.


def _sum(tokens: deque[str], *, end: str) -> Decimal:
    value = Decimal(0) if tokens[0] in ("+", "-") else _product(tokens)
    while (operator := tokens.popleft()) in ("+", "-"):
        value += _product(tokens) * (1 if operator == "+" else -1)
    if operator != end:
        raise ValueError(operator)
    return value


def _product(tokens: deque[str]) -> Decimal:
    value = _power(tokens)
    while tokens[0] in ("*", "/", "(", r"\sqrt") or _SYMBOL.fullmatch(tokens[0]):
        operator = tokens.popleft() if tokens[0] in ("*", "/") else "*"
        if operator == "/":
            value /= _power(tokens)
        else:
            value *= _power(tokens)
    return value


def _power(tokens: deque[str]) -> Decimal:
    digits = ""
    while tokens[0] in _DIGITS:
        digits += tokens.popleft()
    value = +Decimal(digits) if digits else _argument(tokens)  # The unary plus applies the limits of `_ARITHMETIC`.
    if tokens[0] != "^":
        return value
    tokens.popleft()
    exponent = _argument(tokens)
    if exponent % 1:  # Only an integer power is fast.
        raise ValueError(exponent)
    return value**exponent


def _argument(tokens: deque[str]) -> Decimal:
    token = tokens.popleft()
    if token in ("(", "{"):
        return _sum(tokens, end=")" if token == "(" else "}")
    if token == r"\frac":
        return _argument(tokens) / _argument(tokens)
    if token == r"\sqrt":
        return _argument(tokens).sqrt()
    if _SYMBOL.fullmatch(token):
        # Each symbol gets a fixed pseudorandom value from 1 to 2.
        digest = hashlib.sha256(token.encode()).digest()
        return 1 + Decimal(int.from_bytes(digest[:16])) / 2**128
    if token not in _DIGITS:
        raise ValueError(token)
    return Decimal(token)
