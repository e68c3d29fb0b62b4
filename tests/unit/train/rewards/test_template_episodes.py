"""Whole episodes under real chat templates."""

from __future__ import annotations

import pytest

from tests.support.tool_formats import MAIN_TEMPLATES, ORDINARY_REPLIES, compare_with_template


@pytest.mark.slow
@pytest.mark.parametrize("name", MAIN_TEMPLATES)
def test_an_episode_has_the_text_of_its_template(name: str) -> None:
    result = compare_with_template(name)
    assert result.same_text == len(ORDINARY_REPLIES) + 1
    assert result.same_tokens == len(ORDINARY_REPLIES)
    assert result.loss_only_on_turns == len(ORDINARY_REPLIES) + 1
    assert result.added_tokens == 0
    assert result.added_tokens_in_control > 0
