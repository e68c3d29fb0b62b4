"""A flag of another trainer gets advice that fits the command."""

import click
import pytest

from sentinel_market.cli.suggestions import suggest_option
from sentinel_market.cli.tune import continue_job, tune


@pytest.mark.parametrize("flag", ["--dataset", "--train-dataset"])
def test_data_is_an_argument_of_a_new_run_and_a_flag_of_a_continued_one(flag: str) -> None:
    assert "second argument" in suggest_option(flag, click.Context(tune))
    assert suggest_option(flag, click.Context(continue_job)) == "Use --data."
