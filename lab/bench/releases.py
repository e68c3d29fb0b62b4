"""Does a run outlive a release? The real programs train a swarm, while copies of this checkout replace them.

1. A worker, and then the network with its coordinator, are replaced by a *fix*: a build with another version, and the
   same protocol and numerics. The other worker, the verifier and the submitter must keep running.
2. The network is replaced by a build with the next protocol and numerics. It must refuse until it is told to
   interrupt the job. `job continue` then goes on from the job's checkpoint. A relay counts the submitter's bytes.

    python -m lab.bench.releases
"""

from __future__ import annotations

import argparse
import json
import re
import select
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final
from urllib.request import ProxyHandler, build_opener

from lab.bench.namespaces import write_sums
from lab.bench.upgrade import ROOT, copy_release, report
from sentinel_market.network.keys import Keystore
from sentinel_market.utils.settings import environment_without_settings
from sentinel_market.utils.version import __version__
from testbed.ports import find_free_port

_TIMEOUT_SECONDS: Final = 600
_BLOB_UPLOAD: Final = re.compile(rb"PUT /jobs/\w+/blobs/.*?Content-Length: ([0-9]+)", re.DOTALL | re.IGNORECASE)
_SWARM: Final = "--replicas 2 --local-steps 4 --batch-size 2 --checkpoint-steps 8"
_JOB: Final = "--audit all --compute-class native --deadline-hours 2 --yes"
_MEMBER: Final = "--yes --device cpu --min-pay 0 --private-for *"


class Relay(socketserver.ThreadingTCPServer):
    """Passes connections on to a port, and keeps the bytes that each client sends."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.sent: list[bytearray] = []
        self._port = port
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: Any, _: Any) -> None:
        """Serve one connection."""
        self.sent.append(sent := bytearray())
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as upstream:
            peers = {request: upstream, upstream: request}
            while data := (source := select.select(list(peers), [], [])[0][0]).recv(1 << 16):
                if source is request:
                    sent += data
                peers[source].sendall(data)

    def take_uploads(self) -> list[int]:
        """Return the size of each blob that was uploaded since the last call."""
        sent, self.sent = self.sent, []
        return [int(size) for data in sent for size in _BLOB_UPLOAD.findall(data)]


class Scenario:
    """An operator, a verifier, two workers and a submitter, each with a home of its own."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder = folder
        self._cleanup = cleanup
        self._port = find_free_port()
        self._programs: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, build: Path, words: str) -> None:
        """Run a command of a build in somebody's home."""
        environment = environment_without_settings() | {"SENTINEL_HOME": str(self._folder / name)}
        environment |= {"PYTHONPATH": str(build), "SENTINEL_PASSWORD": "lab"}
        environment |= {"OMP_NUM_THREADS": "1", "TORCH_COMPILE_DISABLE": "1"}
        command = [sys.executable, "-P", "-u", "-m", "sentinel_market", *words.split()]
        with self._get_log(name).open("ab") as log:
            program = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self._folder, env=environment
            )
        self._programs[name] = program
        self._cleanup.callback(program.wait)
        self._cleanup.callback(program.terminate)

    def run(self, name: str, build: Path, words: str, *, exit_code: int = 0) -> str:
        """Run a command to its end, and return its output."""
        log = self._get_log(name)
        earlier_bytes = log.stat().st_size if log.exists() else 0
        self.start(name, build, words)
        code = self._programs.pop(name).wait(_TIMEOUT_SECONDS)
        output = log.read_bytes()[earlier_bytes:].decode()
        if code != exit_code:
            raise SystemExit(f"`{words}` has ended with exit code {code}:\n{output}")
        return output

    def stop(self, name: str) -> None:
        """Stop somebody's program, and wait."""
        self._programs[name].terminate()
        self._programs.pop(name).wait(_TIMEOUT_SECONDS)

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, and end the run if a program ends meanwhile."""
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while True:
            with suppress(OSError):
                if condition():
                    return
            for name, program in self._programs.items():
                if program.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"{name} has stopped or hangs:\n{self._get_log(name).read_text()}")
            time.sleep(0.5)

    def read(self, path: str) -> Any:
        """Return an answer of the coordinator."""
        with self._request(path) as response:
            return json.load(response)

    def read_version(self) -> str:
        """Return the version that the coordinator runs."""
        with self._request("/caps") as response:
            return str(response.headers["Sentinel-Release"].partition("+")[0])

    def count_steps(self, account: str) -> int:
        """Return the paid steps of a worker."""
        return sum(job["steps"] for job in self.read(f"/api/accounts/{account}")["jobs"])

    def await_steps(self, event: str, accounts: dict[str, str]) -> None:
        """Wait until each worker is paid for two more rounds."""
        before = {name: self.count_steps(account) for name, account in accounts.items()}
        self.wait_until(lambda: all(self.count_steps(accounts[name]) >= steps + 8 for name, steps in before.items()))
        steps = ", ".join(f"{name} {steps} to {self.count_steps(accounts[name])}" for name, steps in before.items())
        report(f"{event}, with the coordinator of {self.read_version()}. Paid steps: {steps}. Nobody else has stopped.")

    def join(self, build: Path, line: str, *names: str) -> None:
        """Start members."""
        for name in names:
            role = "verifier" if name == "verifier" else "worker"
            self.start(name, build, f"join {line} --as {role} --key {name} {_MEMBER}")

    def await_listings(self, outdated: set[str]) -> set[str]:
        """Wait until all three members are listed without any of these compute classes, and return their classes."""

        def list_classes() -> list[set[str]]:
            listings = self.read("/listings")["listings"]
            return [set(re.findall("[0-9a-f]{64}", json.dumps(listing))) for listing in listings]

        self.wait_until(lambda: sum(not classes & outdated for classes in list_classes()) == 3)
        return set().union(*list_classes())

    def play(self) -> None:
        """Run the whole scenario."""
        fix = copy_release(self._folder / "fix", is_compatible=True)
        breaking = copy_release(self._folder / "breaking", is_compatible=False)
        names = ("verifier", "worker-1", "worker-2", "submitter")
        accounts = {
            name: Keystore(self._folder / name / "keys").create(name, "lab", light=True).account for name in names
        }
        workers = {name: accounts[name] for name in ("worker-1", "worker-2")}
        up = f"network up --port {self._port} --verifier {accounts['verifier']} --contact-seconds 300"
        self.start("operator", ROOT, up)
        line_file = self._folder / "operator/network/join-line.txt"
        self.wait_until(line_file.exists)
        line = line_file.read_text().strip()
        self.join(ROOT, line, "verifier", *workers)
        classes = self.await_listings(set())
        relay = self._cleanup.enter_context(Relay(self._port))
        relayed_line = line.replace(f":{self._port}#", f":{relay.server_address[1]}#")
        tune = f"tune tiny {write_sums(self._folder)} --offline --steps 2000 {_SWARM}"
        self.start("submitter", ROOT, f"{tune} --network {relayed_line} {_JOB} --out first")
        self.await_steps("The job trains", workers)

        self._programs["worker-1"].terminate()
        time.sleep(2)
        self.stop("worker-1")  # After a second signal, a worker does not wait for the end of its slot's minimum hold.
        self.join(fix, line, "worker-1")
        self.await_steps("worker-1 runs the fix", workers)
        self.stop("operator")
        self.start("operator", fix, up)
        self.wait_until(self.read_version)
        report("The coordinator has another version.", self.read_version() != __version__)
        self.await_steps("The operator runs the fix", workers)
        drops = [drop for account in workers.values() for drop in self.read(f"/api/accounts/{account}")["drops"]]
        report(f"No worker was dropped: {drops}", not drops)

        self.stop("operator")
        refusal = self.run("operator", breaking, up, exit_code=2).strip().splitlines()[-1]
        report(refusal, "--interrupt-jobs" in refusal)
        self.start("operator", breaking, f"{up} --interrupt-jobs")
        codes = {name: self._programs.pop(name).wait(_TIMEOUT_SECONDS) for name in names}
        told = ["pip install" in self._get_log(name).read_text() for name in names]
        report(f"The old programs end with the line that upgrades them: {codes}", all(told))
        self.join(breaking, line, "verifier", *workers)
        self.await_listings(classes)
        paid, first_uploads = sum(map(self.count_steps, workers.values())), relay.take_uploads()
        self.run("submitter", breaking, f"job continue 1 --steps 8 {_JOB} --out second")
        self.report_continuation(paid, first_uploads, relay.take_uploads())
        self.run("submitter", breaking, "model verify second --chain")
        report("The result of the continued job verifies against the chain.")

    def report_continuation(self, paid: int, first_uploads: list[int], uploads: list[int]) -> None:
        """Print where the second job has started, and what its submitter has uploaded."""
        receipt = json.loads((self._folder / "second" / "receipt.json").read_text())
        start, blobs = receipt["spec"]["start"], self._folder / "operator/network/coordinator/blobs" / receipt["job_id"]
        stages = json.loads((blobs / start["checkpoint"]).read_text())["stages"]
        size = sum((blobs / digest).stat().st_size for digest in stages)
        report(f"Job 2 has started from step {start['steps']} of job 1's {paid} paid steps.", start["steps"] > 0)
        report(
            f"Its checkpoint has {size:,} bytes. Uploaded blobs: {uploads} bytes, and for job 1 {first_uploads}.",
            uploads == first_uploads == [receipt["spec"]["data"]["size"]],
        )

    def _get_log(self, name: str) -> Path:
        return self._folder / f"{name}.log"

    def _request(self, path: str) -> Any:
        return build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{self._port}{path}", timeout=60)


def main() -> None:
    """Print each finding."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keep", type=Path, help="a new folder in which the homes and logs stay")
    arguments = parser.parse_args()
    with ExitStack() as cleanup:
        folder = Path(arguments.keep or cleanup.enter_context(tempfile.TemporaryDirectory())).absolute()
        folder.mkdir(exist_ok=True)
        Scenario(folder, cleanup).play()


if __name__ == "__main__":
    main()
