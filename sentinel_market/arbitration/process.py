"""Judge a folder of evidence in a child process, so that hostile evidence can neither block nor crash the caller.

The evidence holds a training step that is reported as false. The child runs `arbitration.judge`, which recomputes it.
The arbitrator polls a `JudgeProcess`, and `sentinel case replay` waits in `judge_in_child`.
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import Literal

from sentinel_market.config.settings import environment_without_settings
from sentinel_market.protocol.messages import JsonModel, PrintableText
from sentinel_market.utils.errors import MalformedError


class CaseDecision(JsonModel):
    """The result of judging a report on this machine.

    `upheld` means that the worker is guilty, and `dismissed` that the evidence does not prove it. `undecided` means
    that this machine cannot judge the report, and is no ruling.
    """

    outcome: Literal["upheld", "dismissed", "undecided"]
    reason: PrintableText


class JudgeProcess:
    """A child process that judges one folder of evidence.

    The child ends with its parent, and limits its own memory and file sizes. It inherits no SENTINEL_* variable,
    because those can hold secrets.
    """

    def __init__(self, folder: Path, *, timeout: float, device: str = "cpu") -> None:
        environment = environment_without_settings()
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "sentinel_market.arbitration.judge", str(folder), device],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            start_new_session=True,
        )

    def poll(self) -> CaseDecision | None:
        """Return the decision, or None while the child is at work. Do not call it again after a decision."""
        if self._process.poll() is None:
            if time.monotonic() < self._deadline:
                return None
            self.stop()
            return CaseDecision(outcome="undecided", reason=f"judging takes longer than {self._timeout:.0f} s")
        output, _ = self._process.communicate()
        try:
            return CaseDecision.from_bytes(output)
        except MalformedError:
            return CaseDecision(outcome="undecided", reason=f"the judge ended with the code {self._process.returncode}")

    def stop(self) -> None:
        """End the child at once."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.communicate()


def judge_in_child(folder: Path, *, timeout: float, device: str = "cpu") -> CaseDecision:
    """Return the decision on a folder of evidence, after at most `timeout` seconds."""
    judge = JudgeProcess(folder, timeout=timeout, device=device)
    try:
        while (decision := judge.poll()) is None:
            time.sleep(0.1)
        return decision
    finally:
        judge.stop()
