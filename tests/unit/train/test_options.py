"""An option is declared once, and its validation, flag, help and inheritance follow from that."""

import re
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any

import click
import numpy as np
import pytest
from click.testing import CliRunner
from pydantic import Field

from sentinel_market.cli.options import OptionFlag, collect_values, format_flags
from sentinel_market.cli.tune import continue_job, tune
from sentinel_market.engine.config.fields import OPTIMIZER, option
from sentinel_market.engine.config.spec import TrainingSection
from sentinel_market.submitter import Options
from sentinel_market.train.keywords import check_arguments
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.validation import OptionsError, get_options
from sentinel_market.utils.errors import ConfigError

ADDRESS = "0x" + "1" * 40


def parse(*arguments: str) -> dict[str, Any]:
    flags = tune.make_context("tune", ["model", "data", *arguments]).params
    known = {name: value for name, value in flags.items() if name in get_options(Options)}
    return collect_values(known, flags["config"], Options)


def list_flags(command: click.Command) -> set[str]:
    return {flag.name for flag in command.get_params(click.Context(command)) if isinstance(flag, OptionFlag)}


def test_every_option_has_a_flag_and_a_continuation_has_none_for_the_fixed_ones() -> None:
    assert list_flags(tune) == {field.name for field in fields(Options)}
    assert {"steps", "weight_decay", "budget", "seq_len", "validation"} <= list_flags(continue_job)
    assert not {"lora_rank", "method"} & list_flags(continue_job)


def test_every_training_setting_is_an_option() -> None:
    assert {field.name for field in fields(TrainingSection)} <= get_options(TrainOptions).keys()


def test_one_declaration_gives_a_flag_a_help_and_a_range() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Trial(TrainOptions):
        z_loss: Annotated[float, Field(ge=0, le=1)] = option(0.0, "Weight of the z-loss.", group=OPTIMIZER)

    flag = OptionFlag(get_options(Trial)["z_loss"])
    assert flag.help == "Weight of the z-loss. Default: 0.0."
    assert click.Command("trial", params=[flag]).make_context("trial", ["--z-loss", "0.5"]).params == {"z_loss": 0.5}
    with pytest.raises(ConfigError, match=r"^z_loss is 2; it must be a number from 0 to 1$"):
        Trial(z_loss=2)


@pytest.mark.parametrize(("command", "count"), [(tune, 23), (continue_job, 21)])
def test_the_help_has_the_main_flags_and_points_to_all(command: click.Command, count: int) -> None:
    def read_flags(help_flag: str) -> set[str]:
        output = CliRunner().invoke(command, [help_flag]).output
        assert "--help-all" in output
        options = output.partition("Common options:")[2]  # A line of the description may also begin with a flag.
        return set(re.findall(r"^  (?:-\w, )?(--[\w-]+)", options, re.MULTILINE))

    main_flags = read_flags("--help")
    assert len(main_flags) == count
    assert {"--out", "--learning-rate", "--budget"} < main_flags == read_flags("-h")
    parameters = command.get_params(click.Context(command))
    assert len(read_flags("--help-all")) == sum(isinstance(parameter, click.Option) for parameter in parameters)


def test_the_help_lists_the_common_options_first() -> None:
    text = tune.get_help(click.Context(tune))
    words = ("Common options:", "--epochs", "--out", "Optimizer:", "--weight-decay", "Prices (on a network):")
    positions = [text.index(word) for word in words]
    assert positions == sorted(positions)
    assert "\n  MODEL\n" not in text


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"lora_rank": 0}, "lora_rank is 0; it must be an integer from 1 to 1,024"),
        ({"beta1": 2}, "beta1 is 2; it must be a number from 0 to 0.999999"),
        ({"epochs": float("nan")}, "epochs is nan; it must be a number above 0 and up to 1,000,000"),
        ({"tokens": "10G"}, "tokens is '10G'; it must be a whole number"),
        ({"tokens": "inf"}, "tokens is 'inf'"),
        ({"tokens": 1.5}, "tokens is 1.5"),
        ({"tokens": "1K", "steps": 5}, "--tokens 1000"),
        ({"tokens": "1K", "epochs": 3}, "--tokens 1000"),
        ({"schedule": "constant", "decay_steps": 5}, "a constant schedule has no --decay-steps 5"),
        ({"steps": True}, "steps is True; it must be an integer from 1 to 100,000,000"),
        ({"bits": 3}, "bits is 3; it must be one of 1, 2, 4, 8, 32"),
        ({"bits": True, "local_steps": 2}, "bits is True; it must be one of 1, 2, 4, 8, 32"),
        ({"target_modules": 7}, "target_modules is 7; it must be a list of strings"),
        ({"budget": "5$"}, "budget is '5$'; it must be an amount such as 12.5"),
        ({"allowed_workers": ["bob"]}, "allowed_workers is ['bob']; it must be a list of addresses"),
        ({"verifier": [ADDRESS]}, f"verifier is ['{ADDRESS}']; it must be one address"),
        ({"verifiers": [ADDRESS]}, "there is no option verifiers; did you mean verifier?"),
        ({"metrics": ["exact", "bleu {text}"]}, "the metric 'bleu {text}' is not valid"),
        ({"allowed_workers": ["bob", "eve"]}, "allowed_workers is ['bob', 'eve']; it must be a list of addresses"),
        ({"name": "a/b"}, "name is 'a/b'; it must be up to 64 letters"),
        ({"learning_rate": 0.1, "min_learning_rate": 0.2}, "min_learning_rate is 0.2; it must be"),
        ({"steps": 5, "warmup_steps": 6.0}, "warmup_steps is 6.0; it must be an integer"),
        ({"epoch": 1}, "there is no option epoch; did you mean epochs?"),
    ],
)
def test_a_bad_option_is_named_with_its_value_and_its_range(values: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError) as raised:
        Options.from_values(values)
    assert str(raised.value).startswith(sentence)


def test_an_integer_of_numpy_becomes_a_plain_one() -> None:
    options = Options(lora_rank=np.int64(8), seed=np.uint8(3))
    assert repr((options.lora_rank, options.seed)) == "(8, 3)"


def test_an_error_shows_the_invisible_characters_of_a_map() -> None:
    with pytest.raises(ConfigError, match=r"^--map prompt=q\\ncompletion=a,\\x1b is not valid"):
        parse("--map", "prompt=q\ncompletion=a,\x1b")


def test_an_amount_may_be_a_number() -> None:
    assert Options(budget=5).budget == "5"
    assert Options(budget=1e-7).budget == "0.0000001"


def test_a_linear_schedule_and_all_linear_are_flags_keys_and_keywords(tmp_path: Path) -> None:
    config = tmp_path / "job.toml"
    config.write_text('schedule = "linear"\ntarget_modules = "all-linear"\n')
    expected = {"schedule": "linear", "target_modules": ("all-linear",)}
    assert parse("--config", str(config)) == expected
    assert parse("--schedule", "linear", "--target-modules", "all-linear") == expected
    assert Options(schedule="linear", target_modules="all-linear").non_defaults() == expected


def test_flags_override_single_values_of_the_config_file(tmp_path: Path) -> None:
    config = tmp_path / "job.toml"
    config.write_text("steps = 9\nkeep_history = true\nweight_decay = 2\n")
    values = parse("--config", str(config), "--weight-decay", "3", "--epochs", "2")
    assert values == {"keep_history": True, "weight_decay": 3.0, "epochs": 2}


@pytest.mark.parametrize("line", [f"verifier = {ADDRESS}", f"allowed_workers = [{ADDRESS}]", "name = 2027-01-09"])
def test_a_string_that_toml_reads_as_a_number_or_a_date_is_told_to_get_quotes(line: str, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text(line)
    with pytest.raises(ConfigError, match=r", in quotes$"):
        parse("--config", str(tmp_path / "job.toml"))


@pytest.mark.parametrize(("name", "argument"), [("model", "model"), ("data", "data"), ("dataset_name", "data")])
def test_a_key_for_the_model_or_the_data_is_sent_to_the_command(name: str, argument: str, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text(f"{name} = 'a'")
    sentence = rf"^\S+job.toml cannot set {name}; remove it there, and name the {argument} in the command$"
    with pytest.raises(ConfigError, match=sentence):
        parse("--config", str(tmp_path / "job.toml"))


@pytest.mark.parametrize(
    ("name", "flag"),
    [("out", "--out"), ("output_dir", "--out"), ("merge", "--merge"), ("report_to", "--report-to"), ("json", "--json")],
)
def test_a_key_that_controls_the_command_is_refused_with_its_flag(name: str, flag: str, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text(f"steps = 9\n{name} = true")
    sentence = rf"^\S+job.toml cannot set {name}; remove it there, and add {flag} to the command$"
    with pytest.raises(ConfigError, match=sentence):
        parse("--config", str(tmp_path / "job.toml"))


@pytest.mark.parametrize("text", ["4100000000", "4100000k", "4100M", "4.1B", "0.0041T", "4.1e9"])
def test_a_budget_of_tokens_replaces_the_length_in_the_config_file(text: str, tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text("steps = 9")
    assert parse("--config", str(tmp_path / "job.toml"), "--tokens", text) == {"tokens": 4_100_000_000}


def test_a_repeated_flag_keeps_all_its_items() -> None:
    assert parse("--target-modules", "q_proj", "--target-modules", "a,b") == {"target_modules": ("q_proj", "a", "b")}
    assert parse("--map", "prompt=q", "--map", "ignore=a") == {"map": "prompt=q,ignore=a"}
    assert parse("--metric", "contains start=,") == {"metrics": ("contains start=,",)}
    assert parse("--trainable-tokens", "none") == {"trainable_tokens": ()}
    assert parse() == {}


@pytest.mark.parametrize(
    ("wrong", "others"),
    [
        ({"title": "x" * 101}, {"crowdfund": "14d"}),
        ({"crowdfund": 14.5}, {"title": "A model"}),
        ({"save_steps": -1}, {"save_total_limit": 2}),
    ],
)
def test_a_refused_value_is_not_also_reported_as_missing(wrong, others) -> None:
    options_class = TrainOptions if "save_steps" in wrong else Options
    with pytest.raises(OptionsError) as command:
        collect_values(wrong | others, None, options_class, is_new_run=True)
    with pytest.raises(OptionsError) as call:
        check_arguments("model", wrong | others, options_class, is_new_run=True)
    assert [problem.split()[0] for problem in command.value.problems + call.value.problems] == [*wrong, *wrong]


def test_a_refused_or_overridden_value_hides_no_other_contradiction(tmp_path: Path) -> None:
    config = tmp_path / "job.toml"
    config.write_text("epochs = 3\n")
    with pytest.raises(OptionsError) as raised:
        collect_values({"tokens": 1000, "steps": 10, "save_steps": -1}, config, TrainOptions, is_new_run=True)
    assert [problem.split()[0] for problem in raised.value.problems] == ["save_steps", "--tokens"]


def test_a_second_verifier_is_refused() -> None:
    with pytest.raises(ConfigError, match="it must be one address"):
        parse("--verifier", ADDRESS, "--verifier", "0x" + "2" * 40)


def test_formatted_flags_give_the_same_options() -> None:
    options = Options(metrics=("exact", "number"), budget="0.5", verifier=ADDRESS)
    assert Options(**parse(*format_flags(options, get_options(Options)))) == options
