"""The flags of `sentinel tune` override its config file, and keep the rest of that file."""

from __future__ import annotations

from pathlib import Path

from sentinel_market.cli.tune import tune
from sentinel_market.cli.tuning import parse_flags


def test_an_objective_arg_keeps_the_other_hyperparameters_of_the_file(tmp_path: Path) -> None:
    config = tmp_path / "job.toml"
    config.write_text("objective_args = { alpha = 1.0, beta = 2.0 }\n")
    flags = tune.make_context("tune", ["model", "data", "--config", str(config), "--objective-arg", "beta=3"]).params
    for name in ("model", "data", "offline", "as_json"):
        del flags[name]

    _, options = parse_flags(flags)
    assert options.objective_args == {"alpha": 1.0, "beta": 3.0}
