"""All wrong options of a call are named at once, and before torch is imported."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import sentinel_market
from sentinel_market import UserError
from sentinel_market.protocol.signing import parse_address
from sentinel_market.submitter.options import Options
from sentinel_market.train.validation import SYNONYMS, get_options
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import environment_without_settings
from tests.support.command_line import CommandLine

KEY = "fedcba98" * 8
WITHOUT_TORCH = """
import sys
import sentinel_market
from sentinel_market.cli.main import cli

calls = [
    "tune('m', 'd', num_train_epochs=1)",
    "tune('m', 'd', steps=1, tokens=5)",
    "tune('m', 'd', network=True, budget='much')",
    "tune(object(), 'd')",
    "tune('m', 'd', method='full', quantization='nf4')",
    "tune('m', 'd', validation=2)",
    "resume('m', steps=0)",
    "resume('m', data='d', completion='{')",
    "evaluate('m', 'd', map='zz')",
    "generate('m', 'Hi', temperature=-1)",
    "evaluate('m', 'd', metrics='math')",
]
for call in calls:
    try:
        eval("sentinel_market." + call)
    except sentinel_market.UserError:
        assert "torch" not in sys.modules, call
lines = ["tune m d --lr 1", "tune m d --steps 0", "job continue m --steps 0", "generate m p --max-tokens 0"]
for line in [*lines, "evaluate m d --seq-len 0", "tune m d --map zz", "evaluate m d --prompt {"]:
    try:
        cli.main(line.split())
    except SystemExit as exit:
        assert exit.code == 2 and "torch" not in sys.modules, line
"""


@pytest.fixture
def sentinel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    return CommandLine(tmp_path / "home")


def list_problems(message: str) -> list[str]:
    return message.split("\n  - ")[1:]


@pytest.mark.parametrize("network", [False, True])
def test_one_call_names_every_wrong_keyword(network: bool) -> None:
    tune: Any = sentinel_market.tune
    wrong = {"num_train_epochs": 1, "max_length": 9, "epoch": 1, "lora_rank": 0, "metrics": ["bleu", "rouge"]}
    with pytest.raises(UserError) as caught:
        tune(object(), "data", network=network, top_k=2, seed=1, **wrong)
    expected = [
        "save_pretrained",
        "top_k",
        "use epochs",
        "use seq_len",
        "mean epochs",
        "lora_rank is 0",
        "bleu",
        "rouge",
    ]
    for problem, words in zip(list_problems(str(caught.value)), expected, strict=True):
        assert words in problem


@pytest.mark.parametrize(("name", "arguments"), [("resume", []), ("generate", ["Hi"]), ("evaluate", ["data"])])
def test_the_other_functions_do_the_same(name: str, arguments: list[str]) -> None:
    with pytest.raises(UserError, match=r"(?s)use max_tokens.*tools is not an option.*device is 0"):
        getattr(sentinel_market, name)("model", *arguments, max_new_tokens=5, device=0, tools=[])


def test_wrong_values_contradictions_and_templates_are_named_together(sentinel: CommandLine) -> None:
    flags = "--method full --quantization nf4 --target-modules q --map zz --prompt { --metric foo --validation 2"
    output = sentinel("tune", "m", "d", *flags.split(), code=2).output
    for words in ("foo", "nf4", "--target-modules", "--map zz", "--prompt '{'", "--validation 2"):
        assert sum(words in problem for problem in list_problems(output)) == 1, words


def test_one_call_names_them_together_too() -> None:
    with pytest.raises(UserError, match=r"(?s)foo.*nf4.*completion='\{'.*zz"):
        sentinel_market.tune("m", "d", metrics="foo", method="full", quantization="nf4", map="zz", completion="{")


def test_all_contradictions_are_named() -> None:
    with pytest.raises(UserError, match=r"(?s)--tokens 5.*--title.*--compile"):
        Options(tokens=5, steps=1, title="A run", compile=True)


def test_one_command_names_every_wrong_value_and_key(sentinel: CommandLine) -> None:
    Path("run.toml").write_text("max_steps = 3\nepochs = 0\ntop_k = 2\n")
    flags = "--budget 5 --steps 0 --seed -1 --config run.toml"
    output = sentinel("tune", "m", "d", *flags.split(), code=2).output
    expected = ["--network", "steps is 0", "seed is -1", "use steps", "in run.toml, top_k", "epochs is 0"]
    for problem, words in zip(list_problems(output), expected, strict=True):
        assert words in problem


def test_one_command_names_every_unknown_flag(sentinel: CommandLine) -> None:
    flags = "--lr -1 --bf16 --top-k=2 --prompt -x{a} --budget 5 --lr 2"
    output = sentinel("tune", "m", "d", *flags.split(), code=2).output
    for problem, words in zip(list_problems(output), ["--learning-rate", "--precision", "'--top-k'"], strict=True):
        assert words in problem


def test_a_group_does_not_refuse_the_flags_of_its_subcommand(sentinel: CommandLine) -> None:
    assert "--steps" not in sentinel("job", "--fast", "continue", "1", "--steps", "2", code=2).output


def test_no_name_has_two_meanings() -> None:
    assert not SYNONYMS.keys() & get_options(Options).keys()


@pytest.mark.slow
def test_a_mistake_is_reported_before_torch_is_imported(tmp_path: Path) -> None:
    environment = environment_without_settings() | {"SENTINEL_HOME": str(tmp_path)}
    command = [sys.executable, "-c", WITHOUT_TORCH]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    "line",
    [
        f"key = {KEY}",
        f"key = {'1' * 24}{KEY[24:]}",  # The parser stops after the integer.
        f"key: 0x{KEY}",
        f"[{KEY}]",
        f"[{KEY}]\n[{KEY}]",
        f"steps = ['{KEY}', '{KEY}']",
        f"steps = '{'z' * 50}{KEY}'",
        f"{'z' * 50}{KEY} = 1",
        f"metrics = '{'z' * 170}{KEY}'",
    ],
)
def test_no_part_of_a_key_in_a_config_file_is_printed(sentinel: CommandLine, line: str) -> None:
    Path("run.toml").write_text(line)
    assert KEY[:8] not in sentinel("tune", "m", "d", "--config", "run.toml", code=2).output


def test_a_table_as_the_value_of_an_option_is_a_wrong_value(sentinel: CommandLine) -> None:
    Path("run.toml").write_text('map = {prompt = "question"}\n')
    assert "{'prompt': 'question'}" in sentinel("tune", "m", "d", "--config", "run.toml", code=2).output


@pytest.mark.parametrize(("typed", "wanted"), [("-steps", "--steps"), ("-lr=3", "--learning-rate")])
def test_a_long_flag_with_one_dash_is_named_whole(sentinel: CommandLine, typed: str, wanted: str) -> None:
    output = sentinel("tune", "m", "d", typed, "3", code=2).output
    assert repr(typed.partition("=")[0]) in output
    assert wanted in output


@pytest.mark.parametrize("name", ["steps", "metrics", "report_to", "out"])
@pytest.mark.parametrize("wrap", [bytes, bytearray, lambda key: [key]])
def test_no_part_of_a_key_in_raw_bytes_is_printed(name: str, wrap) -> None:
    key = b"\xfe'\"secret!" * 3 + b"\\\n"
    with pytest.raises(ConfigError, match="hidden") as caught:
        sentinel_market.tune("m", "d", **{name: wrap(key)})
    assert "secret" not in str(caught.value)


def test_a_key_in_place_of_an_address_is_not_printed() -> None:
    with pytest.raises(ConfigError, match=r"hidden.* is not an address") as caught:
        parse_address("0x" + "5a" * 32)
    assert "5a5a" not in str(caught.value)


@pytest.mark.parametrize("line", ["steps = {}", "epochs = {}", "validation = {}", "data_weights = [{}]", "name = {}"])
def test_an_integer_that_python_cannot_write_is_a_wrong_value(sentinel: CommandLine, line: str) -> None:
    Path("run.toml").write_text(line.format("0x" + "f" * 5000))
    assert "too long to show" in sentinel("tune", "m", "d", "--config", "run.toml", code=2).output


def test_a_mistake_keeps_its_exit_code_if_the_output_is_on_a_full_disk() -> None:
    command = [sys.executable, "-m", "sentinel_market", "nope"]
    with Path("/dev/full").open("wb") as full:
        as_text = subprocess.run(command, stderr=full, check=False)
        as_json = subprocess.run([*command, "--json"], stdout=full, stderr=subprocess.PIPE, check=False)
    assert as_text.returncode == as_json.returncode == 2
    assert json.loads(as_json.stderr)["error"]["message"].startswith("No such command 'nope'.")


def test_a_command_runs_with_closed_streams(tmp_path: Path) -> None:
    command = ["sh", "-c", '"$@" <&- >&- 2>&-', "sh", sys.executable, "-m", "sentinel_market", "key", "import", "a"]
    environment = environment_without_settings() | {"SENTINEL_HOME": str(tmp_path)}
    assert subprocess.run(command, env=environment, check=False).returncode == 2  # Nobody can type a password.
