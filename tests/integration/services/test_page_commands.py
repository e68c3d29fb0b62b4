"""Strangers copy the commands from the page of `sentinel network up --share`, and run them unchanged in a shell.

A stand-in hub serves a tiny model under the name that the page gives. The strangers use this checkout's `sentinel`,
because `test_page_visitors.py` tries the command that installs it.
"""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.settings import environment_without_settings
from testbed.hub import serve_hub
from testbed.models import write_model
from tests.integration.services.test_browser import run_browser
from tests.support.shared_network import run_shared_network
from tests.unit.submitter.support import chat_rows, write_rows

pytestmark = [pytest.mark.browser, pytest.mark.soak, pytest.mark.timeout(1800)]


class Terminal(subprocess.Popen[bytes]):
    """A line in a shell, whose user agrees to each question. The parent of `folder` is the user's home."""

    def __init__(self, folder: Path, line: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.log = folder.with_suffix(".log")
        answers = folder.with_suffix(".answers")
        answers.write_text("y\n" * 3)
        path = f"{Path(sys.executable).parent}:{os.defpath}"
        environment = environment_without_settings() | {"HOME": str(folder.parent), "PATH": path}
        environment |= {"OMP_NUM_THREADS": "1", "XDG_CACHE_HOME": str(folder.parent / ".cache")}
        with self.log.open("w") as output, answers.open() as stdin:
            command = ["sh", "-c", f"exec {line}"]
            super().__init__(command, cwd=folder, env=environment, stdin=stdin, stdout=output, stderr=output)

    def wait_for(self, text: str) -> None:
        while text not in self.log.read_text():
            assert self.poll() is None, self.log.read_text()
            time.sleep(0.2)

    def finish(self) -> None:
        assert self.wait() == 0, self.log.read_text()


def read_checkpoint(folder: Path) -> str:
    """Return the checkpoint of the only result in a folder."""
    (result,) = (weights.parent for weights in folder.glob("*/*.safetensors"))
    assert read_receipt(result).verdict.state == "success"
    return read_record(result).checkpoint


def test_strangers_join_tune_pledge_and_pull_with_the_lines_of_the_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    byte_tokenizer().save_pretrained(write_model(tmp_path / "hub"))
    for folder in (tmp_path / "submitter" / "tune", tmp_path / "organizer" / "tune"):
        folder.mkdir(parents=True)
        write_rows(folder / "train.jsonl", chat_rows(20))

    with ExitStack() as cleanup:
        monkeypatch.setenv("HF_ENDPOINT", cleanup.enter_context(serve_hub(tmp_path / "hub", lambda *_: None)))
        monkeypatch.setenv("HF_HOME", str(tmp_path / "huggingface"))
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        shared = cleanup.enter_context(run_shared_network(tmp_path))
        browser = cleanup.enter_context(run_browser(tmp_path))

        def start(folder: str, line: str) -> Terminal:
            terminal = cleanup.enter_context(Terminal(tmp_path / folder, line))
            cleanup.callback(terminal.terminate)
            return terminal

        def copy(path: str, name: str) -> str:
            browser.run("open", f"{shared.url}/#/{path}")
            return str(browser.run("readCopy", name))

        start("worker/join", copy("", "Join as a worker")).wait_for("Waiting for a job as")
        browser.run("clickButton", "Train")
        tune = browser.run("readCopy", "Submit a job")
        start("submitter/tune", tune).finish()
        start("submitter/pull", copy("job/1", "downloads the model")).finish()
        assert read_checkpoint(tmp_path / "submitter/pull") == read_checkpoint(tmp_path / "submitter/tune")

        # The page has no line that opens a pool, and its pledge is only the smallest one.
        organizer = start("organizer/tune", f"{tune} --crowdfund 1d --title Sums --allow-workers any")
        organizer.wait_for("/#/run/1")
        start("backer/pledge", copy("run/1", "Copy Pledge")).finish()
        start("patron/pledge", f"sentinel job pledge 1 25 --network {shared.join_line}").finish()
        organizer.finish()
        for page in ("run/1", "job/2"):
            folder = f"backer/{page.replace('/', '-')}"
            start(folder, copy(page, "downloads the model")).finish()
            assert read_checkpoint(tmp_path / folder) == read_checkpoint(tmp_path / "organizer/tune")
