"""The commands of docs/network.md, as a person types them. A cheat takes the slot before the honest worker."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from sentinel_market.chain.local import free_port
from tests.support.command_line import PASSWORD, CommandLine

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
ROOT = Path(__file__).parents[2]


def read_blocks() -> list[list[list[str]]]:
    """Return the arguments of each `sentinel` command in each block of the page's first section."""
    section = (ROOT / "docs" / "network.md").read_text(encoding="utf-8").split("\n## ")[1]
    blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    return [[shlex.split(line)[1:] for line in block.splitlines() if line.startswith("sentinel ")] for block in blocks]


def test_every_role_by_hand(tmp_path: Path) -> None:
    (network_up,), identities, (worker, verifier, arbitrator), (tune, stake_show, network_down) = read_blocks()
    sentinel = CommandLine(tmp_path / "home")
    environment = os.environ | {
        "SENTINEL_HOME": str(sentinel.home),
        "SENTINEL_PASSWORD": PASSWORD,
        "OMP_NUM_THREADS": "1",
    }

    with ExitStack() as cleanup:

        def start(name: str, arguments: list[str], module: str = "sentinel_market") -> subprocess.Popen[bytes]:
            log = cleanup.enter_context((tmp_path / f"{name}.log").open("w"))
            command = [sys.executable, "-m", module, *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=log, stderr=log)
            cleanup.enter_context(process)
            cleanup.callback(process.kill)
            return process

        sentinel(*network_up, "--rpc-port", free_port(), "--port", free_port())
        cleanup.callback(sentinel, *network_down)
        for arguments in (*identities, ["key", "new", "mal"], ["faucet", "mal"], ["stake", "deposit", "mal", "10"]):
            sentinel(*arguments)
        programs = [start("verifier", verifier), start("arbitrator", arbitrator)]
        cheat = start("cheat", ["worker", "start", "mal", "--attack", "flip-gradient"], module="lab")

        victor = next(key["account"] for key in sentinel.json("key", "list") if key["name"] == "victor")
        words = {"$VICTOR": victor, tune[2]: str(ROOT / tune[2])}
        submitter = start("tune", [*(words.get(word, word) for word in tune), "--yes"])
        while "claimed slot" not in (tmp_path / "cheat.log").read_text():
            assert submitter.poll() is None, (tmp_path / "tune.log").read_text()
            time.sleep(0.2)
        programs.append(start("worker", worker))

        assert submitter.wait() == 0
        assert cheat.wait() == 4
        assert "is banned" in (tmp_path / "cheat.log").read_text()
        assert json.loads((tmp_path / "my-model" / "receipt.json").read_text())["job_number"] == 1
        sentinel(*stake_show)
        sentinel("model", "verify", tmp_path / "my-model", "--chain")

        (case_id,) = re.findall(r"in case\s+([0-9a-f]+)", (tmp_path / "tune.log").read_text())
        assert sentinel.json("case", "show", case_id)["status"] == "upheld"
        assert "not empty" in sentinel("evidence", "pull", "sam", case_id, tmp_path, code=2).output
        sentinel("evidence", "pull", "sam", case_id, tmp_path / "evidence")
        assert sentinel.json("evidence", "replay", tmp_path / "evidence")["outcome"] == "upheld"

        for program in programs:
            program.terminate()
            assert program.wait() == 0
    assert not [log.name for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
