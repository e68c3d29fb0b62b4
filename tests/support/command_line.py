"""Runs `sentinel` in this process or in the background, as a person with one home would."""

import json
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from sentinel_market.cli.main import cli
from sentinel_market.utils.settings import environment_without_settings

PASSWORD = "pw"


@dataclass(frozen=True)
class CommandLine:
    home: Path

    def __call__(self, *args: object, code: int = 0, answer: str = "", **environment: str | None) -> Result:
        environment = {"SENTINEL_HOME": str(self.home), "SENTINEL_PASSWORD": PASSWORD, **environment}
        result = CliRunner().invoke(cli, [str(arg) for arg in args], env=environment, input=answer)
        assert result.exit_code == code, result.output
        return result

    def json(self, *args: object, code: int = 0) -> Any:
        return json.loads(self(*args, "--json", code=code).stdout)


class BackgroundCommand(subprocess.Popen[bytes]):
    """A command in a terminal of its own. It can read one "y", so a second question would end it."""

    def __init__(self, log: Path, arguments: list[str], *, module: str = "sentinel_market", **settings: str) -> None:
        self.log = log
        environment = environment_without_settings() | {"OMP_NUM_THREADS": "1", **settings}
        answers = log.with_suffix(".answers")
        answers.write_text("y\n")
        with log.open("w") as output, answers.open() as stdin:
            command = [sys.executable, "-m", module, *arguments]
            super().__init__(command, cwd=log.parent, env=environment, stdin=stdin, stdout=output, stderr=output)

    def wait_for(self, text: str) -> None:
        while text not in self.log.read_text():
            assert self.poll() is None, self.log.read_text()
            time.sleep(0.2)
