"""Every error becomes one message and a documented exit code."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from sentinel_market.network.keys import Keystore
from sentinel_market.utils.errors import FatalError, SpecError
from tests.support.command_line import CommandLine


@pytest.fixture
def sentinel(tmp_path: Path) -> CommandLine:
    return CommandLine(tmp_path / "home")


@pytest.mark.parametrize(
    ("args", "part"),
    [
        (["nonsense"], "No such command"),
        (["tune", "a", "b", "--beta1", "high"], "high"),
        (["key", "new"], "Missing argument"),
        (["key", "new", "Bad/Name"], "is not a key name"),
        (["key", "rotate", "bob"], "there is no key 'bob'"),
        (["network", "status"], "sentinel network up"),
        (["network", "down"], "no network of"),
        (["send", "1", "0x12"], "sentinel join"),
        (["network", "up", "--fee-bps", "0.5"], "'0.5' is not a whole number"),
        (["pause"], "set SENTINEL_HOME"),
        (["status"], "sentinel join"),
        (["status", "bob"], "there is no key 'bob'"),
        (["status", "0x12"], "is not an address"),
        (["status", "0x70997970C51812dc3A010C7d01b50e0d17dc79C9"], "is mistyped"),
    ],
)
def test_a_mistake_has_code_2_and_no_traceback(sentinel: CommandLine, args: list[str], part: str) -> None:
    output = sentinel(*args, code=2).output
    assert part in output
    assert "Traceback" not in output
    assert part in sentinel.json(*args, code=2)["error"]["message"]


def test_a_home_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    output = CommandLine(tmp_path / "file" / "home")("key", "new", "alice", "--light", code=2).output
    assert f"{tmp_path}/file/home/keys" in output
    assert "Not a directory" in output


@pytest.mark.parametrize(
    ("error", "code", "part"),
    [
        (RuntimeError("a bug"), 1, "unexpected RuntimeError: a bug"),
        (SpecError(["first", "second"]), 2, "  - first\n  - second"),
        (FatalError("a verifier is gone"), 4, "a verifier is gone"),
        (KeyboardInterrupt(), 130, "interrupted"),
    ],
)
def test_exit_codes(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch, error: Exception, code: int, part: str
) -> None:
    def fail(_: Keystore) -> None:
        raise error

    monkeypatch.setattr(Keystore, "identities", fail)
    output = sentinel("key", "list", code=code).output
    assert part in output
    assert "Traceback" not in output
    assert "Traceback" in sentinel("key", "list", code=code, SENTINEL_DEBUG="1").output


def test_a_missing_password_is_named(sentinel: CommandLine) -> None:
    assert "SENTINEL_PASSWORD" in sentinel("key", "new", "alice", code=2, SENTINEL_PASSWORD=None).output


@pytest.mark.slow
@pytest.mark.parametrize(("args", "code"), [(["key", "list", "--json"], 1), (["key", "new", "--json"], 2)])
def test_a_closed_pipe_shows_no_traceback(tmp_path: Path, args: list[str], code: int) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "sentinel_market", *args]
    environment = os.environ | {"SENTINEL_HOME": str(tmp_path)}
    result = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, env=environment, check=False)
    os.close(writer)
    assert result.returncode == code
    assert result.stderr == b""
