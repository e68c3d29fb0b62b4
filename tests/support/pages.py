"""Run the commands of a documentation page from top to bottom, as a reader would.

Each line of an `sh` block goes to bash, and each `python` block to Python. A question gets the answer "y". A command
that runs until Ctrl-C stays in the background once it has printed its sign of life. Pages steer the rest with comments:

    <!-- not run: REASON -->   The next block cannot run here.
    <!-- save as: FILE -->     The next block is the content of a file.
    <!-- run: COMMAND -->      Somebody else, such as a network's operator, runs this now.
    <!-- press: Ctrl-C -->     The reader stops the newest command in the background.
    <!-- wait for: WORDS -->   The command in the background that has these words ends by itself.
"""

import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from testbed.ports import find_free_port

_COMMENT_OR_BLOCK = re.compile(
    r"^<!-- (?P<instruction>not run|save as|run|press|wait for): (?P<argument>[^\n]+) -->$"
    r"|^```(?P<language>\w*)\n(?P<code>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
_SIGNS_OF_LIFE = {
    r"sentinel network up(?!.*--detach)": "The network is up",
    r"sentinel (join .*--as|run) verifier(?!.*--service)": "Waiting for admission",
    r"sentinel (join|run worker)(?!.*--service)|torchrun": "Waiting for a job as",
    r"sentinel tune .*--crowdfund": "is open",
    r"sentinel run coordinator": "listens",
}
"""The commands that run until Ctrl-C or wait for others, and what each prints when it is ready."""
_JOIN_LINE = re.compile(r"https?://\S+#[0-9a-f]{32}")
_COMMAND_SECONDS = 600


@dataclass(frozen=True)
class Step:
    """One thing that a page asks for. `argument` is a file's name, or the reason why a command is not run."""

    kind: Literal["shell", "not run", "save as", "run", "press", "wait for"]
    text: str
    argument: str = ""


def read_steps(page: str) -> Iterator[Step]:
    """Yield the steps of a page in their order. A Python block becomes one shell command."""
    instruction = argument = ""
    for match in _COMMENT_OR_BLOCK.finditer(page):
        if match["instruction"] == "run":
            yield Step("run", match["argument"])
        elif match["instruction"] == "press":
            yield Step("press", match["argument"])
        elif match["instruction"] == "wait for":
            yield Step("wait for", match["argument"])
        elif match["instruction"]:
            instruction, argument = match["instruction"], match["argument"]
        else:
            if instruction == "save as":
                yield Step("save as", match["code"], argument)
            for command in _split_commands(match["language"], match["code"]):
                yield Step("not run" if instruction == "not run" else "shell", command, argument)
            instruction = argument = ""


def _split_commands(language: str, code: str) -> list[str]:
    if language == "python":
        return [f"python -c {shlex.quote(code)}"]
    if language != "sh":
        is_data = language in ("text", "json", "toml", "yaml", "mermaid")
        assert is_data, f"mark this block as sh, python or text:\n{code}"
        return []
    lines = code.replace("\\\n", " ").splitlines()
    commands = [re.sub(r"(^|\s+)# .*", "", line) for line in lines]
    return [command for command in commands if command]


class Process(subprocess.Popen[bytes]):
    """A shell command with its own process group and log. Its input is a single "y"."""

    def __init__(self, command: str, log: Path, *, folder: Path, environment: Mapping[str, str]) -> None:
        self.command = command
        self.log = log
        answer = log.with_suffix(".input")
        answer.write_text("y\n")
        with answer.open() as stdin, log.open("w") as output:
            super().__init__(
                ["bash", "-c", command],
                cwd=folder,
                env=environment,
                stdin=stdin,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def report(self) -> str:
        """Return the command and its output."""
        return f"$ {self.command}\n{self.log.read_text(errors='replace')}"

    def wait_for(self, text: str) -> None:
        """Wait until the command has printed `text`."""
        deadline = time.monotonic() + _COMMAND_SECONDS
        while text not in self.log.read_text(errors="replace"):
            assert self.poll() is None, self.report()
            assert time.monotonic() < deadline, self.report()
            time.sleep(0.1)

    def require_success(self) -> None:
        """Wait for the command's end, and check its exit code."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(_COMMAND_SECONDS)
        assert self.returncode == 0, self.report()

    def interrupt(self) -> None:
        """Press Ctrl-C in a command that must still be running, and check that it ends well."""
        assert self.poll() is None, self.report()
        os.killpg(self.pid, signal.SIGINT)
        if self.command.startswith("torchrun"):  # It reports each signal as a failure.
            self.wait(_COMMAND_SECONDS)
        else:
            self.require_success()


class Terminal:
    """A reader's shell in `folder`. It keeps exported variables, and sets `$LINE` to the newest join line."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self._folder = folder
        self._environment = dict(environment)
        self._processes: list[Process] = []
        self._background: list[Process] = []
        self._logs = folder / "logs"
        self._logs.mkdir()

    def perform(self, step: Step) -> None:
        """Do a step, and raise AssertionError with the command's output if it fails."""
        if step.kind in ("shell", "run"):
            self._run(_on_this_machine(step.text))
        elif step.kind == "save as":
            (self._folder / step.argument).write_text(step.text)
        elif step.kind == "press":
            self._background.pop().interrupt()
        elif step.kind == "wait for":
            (process,) = (process for process in self._background if step.text in process.command)
            self._background.remove(process)
            process.require_success()

    @property
    def page_url(self) -> str:
        """The address of the newest network's web page."""
        return self._environment["LINE"].partition("#")[0]

    def read_output(self, words: str) -> str:
        """Return what the one command with these words has printed so far."""
        (process,) = (process for process in self._processes if words in process.command)
        return process.log.read_text(errors="replace")

    def stop_background(self) -> None:
        """Press Ctrl-C in all commands that still run, the newest first."""
        while self._background:
            self._background.pop().interrupt()

    def close(self) -> None:
        """End what a failure has left running. Only `network down` reaches a network's own process groups."""
        for process in self._processes:
            if "sentinel network up" in process.command:
                self._start(re.sub("network up.*", "network down", process.command)).wait()
        for process in self._processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def _run(self, command: str) -> None:
        if command.startswith(("export ", "source ")):
            self._update_environment(command)
            return
        process = self._start(command)
        signs = [sign for pattern, sign in _SIGNS_OF_LIFE.items() if re.search(pattern, command)]
        if signs:
            self._background.append(process)
            process.wait_for(signs[0])
        else:
            process.require_success()
        join_line = _JOIN_LINE.search(process.report())
        if join_line:
            self._environment["LINE"] = join_line[0]

    def _update_environment(self, command: str) -> None:
        arguments = ["bash", "-c", f"{command} && env -0"]
        output = subprocess.check_output(arguments, cwd=self._folder, env=self._environment, text=True)
        variables = output.strip("\0").split("\0")
        self._environment = dict(variable.split("=", 1) for variable in variables)

    def _start(self, command: str) -> Process:
        log = self._logs / f"{len(self._processes):02}.log"
        process = Process(command, log, folder=self._folder, environment=self._environment)
        self._processes.append(process)
        return process


def _on_this_machine(command: str) -> str:
    """Replace the example's host and the GPU, and give each server free ports."""
    command = command.replace("market.example", "127.0.0.1").replace("--device cuda", "--device cpu")
    if re.search("sentinel (network up|run coordinator)", command):
        command += f" --port {find_free_port()}"
    return command
