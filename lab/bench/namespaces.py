"""Run a market in three network namespaces: one command for each role, then a restart and a change of address.

It needs root, `ip`, `iptables` and `tcpdump`. The members run from an installation of the wheel:

    make wheel && python -m venv members && members/bin/pip install dist/*.whl
    python -m lab.bench.namespaces members/bin/sentinel

The namespaces cannot reach the model hub, so the jobs train a tiny model. With `--proxy-port`, they reach it through an
HTTP proxy of this machine that accepts them at 10.77.0.254, and the first job trains SmolLM2.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

ADDRESSES: Final = {"operator": "10.77.0.1", "worker": "10.77.0.2", "submitter": "10.77.0.3"}
BRIDGE: Final = "sentinel0"
BRIDGE_ADDRESS: Final = "10.77.0.254"
MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_TIMEOUT_SECONDS: Final = 900
_READABLE: Final = (b"HTTP/1.1", b"Bearer", b"eth_call", b'"dtype"', b'"cursor"', b"train.tokens")
"""Each of these would be in the traffic without TLS."""


def run_command(command: str) -> None:
    """Run a command of plain words."""
    subprocess.run(command.split(), check=True)


@contextmanager
def three_machines() -> Iterator[None]:
    """Make the namespaces on one bridge."""
    with ExitStack() as cleanup:
        run_command(f"ip link add {BRIDGE} type bridge")
        cleanup.callback(run_command, f"ip link delete {BRIDGE}")
        run_command(f"ip address add {BRIDGE_ADDRESS}/24 dev {BRIDGE}")
        run_command(f"ip link set {BRIDGE} up")
        for name, address in ADDRESSES.items():
            run_command(f"ip netns add {name}")
            cleanup.callback(run_command, f"ip netns delete {name}")
            run_command(f"ip link add to-{name} type veth peer name eth0 netns {name}")
            run_command(f"ip link set to-{name} master {BRIDGE} up")
            run_command(f"ip -n {name} address add {address}/24 dev eth0")
            run_command(f"ip -n {name} link set eth0 up")
            run_command(f"ip -n {name} link set lo up")
        yield


class Command:
    """One command of a person, in a namespace and with a home of its own. It answers y to one question."""

    def __init__(self, words: Sequence[str], *, machine: str, home: Path, environment: dict[str, str]) -> None:
        home.mkdir(exist_ok=True)
        self._log = home / f"output-{time.monotonic_ns()}.log"
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                ["ip", "netns", "exec", machine, *words],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=home,
                env=environment | {"HOME": str(home)},
            )
        assert self.process.stdin is not None
        self.process.stdin.write(b"y\n")
        self.process.stdin.close()

    @property
    def output(self) -> str:
        """Everything that it has printed so far."""
        return self._log.read_text()

    @property
    def num_questions(self) -> int:
        """The number of questions that it has asked."""
        return self.output.lower().count("[y/n]")

    def wait_for(self, pattern: str) -> str:
        """Return the first text of its output that matches."""
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while True:
            has_ended = self.process.poll() is not None
            if match := re.search(pattern, self.output):
                return match[0]
            if has_ended or time.monotonic() > deadline:
                raise SystemExit(f"{pattern!r} did not come:\n{self.output}")
            time.sleep(0.2)

    def stop(self) -> None:
        """Ask it to stop, and wait. SIGINT would not do, because a shell's background jobs ignore it."""
        self.process.terminate()
        self.process.wait(_TIMEOUT_SECONDS)


def write_sums(folder: Path) -> Path:
    """Write a small dataset, and return its file."""
    data = folder / "chat.jsonl"
    rows = [{"prompt": f"What is {number} + 1?", "completion": f"It is {number + 1}."} for number in range(80)]
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return data


def run_scenario(folder: Path, start: Callable[..., Command], first_model: Sequence[str]) -> None:
    """Run five jobs and one that pays too little. `start` takes a machine, a person and the words after `sentinel`."""
    data = write_sums(folder)
    share = ("operator", "olga", "network", "up", "--share", ADDRESSES["operator"])
    operator = start(*share)
    join_line = operator.wait_for(r"https://\S+#\w{32}")

    def tune(person: str, *options: str, model: Sequence[str] = ("tiny", "--offline")) -> Command:
        return start(
            "submitter", person, "tune", *model, str(data), "--network", join_line, "--allow-workers=any", *options
        )

    with (folder / "capture").open("wb") as file:
        capture = subprocess.Popen(["tcpdump", "-i", "to-operator", "-w", "-", "port", "8700"], stdout=file)
    worker = start("worker", "walter", "join", join_line)
    worker.wait_for("Waiting for a job as")
    first = tune("sam", "--steps", "8", model=first_model)
    print(first.wait_for(r"The model after .*"), first.wait_for(r"It cost .*"), worker.wait_for(r"Withdrew .*"))
    capture.terminate()
    capture.wait()
    traffic = (folder / "capture").read_bytes()
    print(f"questions: {[command.num_questions for command in (operator, worker, first)]}")
    print(f"{len(traffic):,} bytes captured; readable: {[text for text in _READABLE if text in traffic]}", flush=True)

    third = tune("sue", "--steps", "300")
    third.wait_for(r"step [1-9][0-9]+/")
    operator.stop()
    time.sleep(10)
    if start(*share).wait_for(r"https://\S+#\w{32}") != join_line:
        raise SystemExit("the join line has changed")
    print(f"over a restart of the network: {third.wait_for(r'The model after .*')}", flush=True)

    fourth = tune("sid", "--steps", "300")
    fourth.wait_for(r"step [1-9][0-9]+/")
    run_command(f"ip -n worker address delete {ADDRESSES['worker']}/24 dev eth0")
    run_command("ip -n worker address add 10.77.0.22/24 dev eth0")
    print(f"over a change of the worker's address: {fourth.wait_for(r'The model after .*')}", flush=True)

    other = start("worker", "wanda", "join", join_line)
    other.wait_for("Waiting for a job as")
    both = [tune(person, "--steps", "300", "--seed", "1") for person in ("sue", "sid")]
    for command in both:
        command.wait_for(r"step [1-9][0-9]+/")
    print(f"two jobs at once: {all('The model after' not in command.output for command in both)}")
    for command in both:
        print(command.wait_for(r"The model after .*"))
    print(f"The first worker has printed:\n{worker.output}")


def main() -> None:
    """Set up the namespaces, and print the outcome of each part of the scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("sentinel", type=Path, help="the command of an installation of the wheel")
    parser.add_argument("--proxy-port", type=int, help="the port of an HTTP proxy that reaches the model hub")
    parser.add_argument("--keep", type=Path, help="a new folder in which the homes stay")
    arguments = parser.parse_args()
    environment = {name: value for name, value in os.environ.items() if name.startswith(("HF_HUB_", "SSL_", "PATH"))}
    if arguments.proxy_port:
        proxy = f"http://{BRIDGE_ADDRESS}:{arguments.proxy_port}"
        environment |= {"https_proxy": proxy, "no_proxy": ADDRESSES["operator"]}

    with ExitStack() as cleanup:
        folder = Path(arguments.keep or cleanup.enter_context(tempfile.TemporaryDirectory())).absolute()
        folder.mkdir(exist_ok=True)
        cleanup.enter_context(three_machines())
        # The worker takes no connection, as behind a home router.
        run_command("ip netns exec worker iptables -A INPUT -i eth0 -p tcp --syn -j DROP")

        def start(machine: str, person: str, *words: str) -> Command:
            program = Path(sys.executable).with_name("sentinel") if machine == "operator" else arguments.sentinel
            words = (str(program.absolute()), *words)
            command = Command(words, machine=machine, home=folder / person, environment=environment)
            cleanup.callback(command.stop)
            return command

        run_scenario(folder, start, (MODEL,) if arguments.proxy_port else ("tiny", "--offline"))


if __name__ == "__main__":
    main()
