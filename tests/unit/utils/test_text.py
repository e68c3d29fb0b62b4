"""Untrusted text in messages."""

from sentinel_market.utils.text import shorten


def test_a_shortened_text_cannot_steer_the_terminal() -> None:
    assert shorten("\x1b[2J\nred").isprintable()
