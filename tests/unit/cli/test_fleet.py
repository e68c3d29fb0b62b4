"""The mistakes that `sentinel join` finds on a rented machine before it uses the network."""

from pathlib import Path

import pytest

from tests.support.command_line import CommandLine

ACCOUNT, SECRET = "0x" + "12" * 20, "ab" * 32


@pytest.mark.parametrize(
    "value", ["", SECRET, f"{ACCOUNT}:0x{SECRET}00", f"{ACCOUNT}:0x{'ff' * 32}", f"\udce9:0x{SECRET}"]
)
def test_a_malformed_hot_key_is_named_and_not_repeated(tmp_path: Path, value: str) -> None:
    output = CommandLine(tmp_path)("join", "line", code=2, SENTINEL_HOT_KEY=value).output
    assert "SENTINEL_HOT_KEY" in output
    assert SECRET not in output
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("flags", [("--as", "verifier"), ("--key", "alice"), ("--stake", "5"), ("--service",)])
def test_an_option_that_needs_a_keystore_is_refused_with_a_hot_key(tmp_path: Path, flags: tuple[str, ...]) -> None:
    result = CommandLine(tmp_path)("join", "line", *flags, code=2, SENTINEL_HOT_KEY=f"{ACCOUNT}:0x{SECRET}")
    assert flags[0] in result.output


def test_a_service_cannot_exit_by_itself(tmp_path: Path) -> None:
    assert "--exit-after" in CommandLine(tmp_path)("join", "line", "--service", "--exit-after", 5, code=2).output


def test_pause_says_that_it_cannot_reach_a_worker_without_a_stored_key(tmp_path: Path) -> None:
    assert "SENTINEL_HOT_KEY" in CommandLine(tmp_path)("pause", code=2).output
