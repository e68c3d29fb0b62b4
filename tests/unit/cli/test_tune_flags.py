"""The flags of `sentinel tune` override its config file, and keep the rest of that file."""

from __future__ import annotations

from pathlib import Path

from sentinel_market.cli.tune import tune
from sentinel_market.cli.tuning import parse_flags
from sentinel_market.submitter import Options


def parse(*arguments: str) -> Options:
    flags = tune.make_context("tune", ["model", "data", *arguments]).params
    for name in ("model", "data", "offline", "as_json"):
        del flags[name]
    return parse_flags(flags)[1]


def test_an_objective_arg_keeps_the_other_hyperparameters_of_the_file(tmp_path: Path) -> None:
    config = tmp_path / "job.toml"
    config.write_text("objective_args = { alpha = 1.0, beta = 2.0 }\n")
    assert parse("--config", str(config), "--objective-arg", "beta=3").objective_args == {"alpha": 1.0, "beta": 3.0}


def test_a_repeated_list_keeps_all_its_items() -> None:
    assert parse("--target-modules", "q_proj", "--target-modules", "a,b").target_modules == ("q_proj", "a", "b")
    assert parse("--trainable-tokens", "a", "--trainable-tokens", "b").trainable_tokens == ("a", "b")
    assert (parse().trainable_tokens, parse("--trainable-tokens", "none").trainable_tokens) == (None, ())
