"""Untrusted text in messages."""

from sentinel_market.utils.text import shorten


def test_a_shortened_text_cannot_steer_the_terminal() -> None:
    assert shorten("\x1b[2J\nred").isprintable()


def test_the_joiners_of_emoji_and_of_persian_are_not_escaped() -> None:
    text = "\U0001f469\u200d\U0001f4bb \u0645\u06cc\u200c\u062e"
    assert shorten(text) == text
