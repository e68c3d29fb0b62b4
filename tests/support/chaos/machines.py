"""Machines that can fail. Each has a network namespace, a small file system and a wall clock of its own.

operator, verifier-1, verifier-2, the test -- lan -- uplink -- internet -- verifier-3, the workers, the submitter
"""

import os
import shutil
import signal
import subprocess
import time
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from lab.bench.namespaces import run_command
from sentinel_market.utils.settings import environment_without_settings
from sentinel_market.utils.supervisor import Supervisor
from testbed.forking import ModuleProgram, PreloadedSupervisor
from tests.support.command_line import PASSWORD

VERIFIERS: Final = ("verifier-1", "verifier-2", "verifier-3")
WORKERS: Final = ("worker-1", "worker-2")
_ON_LAN: Final = ("operator", *VERIFIERS[:2])
_ON_INTERNET: Final = (VERIFIERS[2], *WORKERS, "submitter")
_PREFIX: Final = f"chaos{os.getpid()}"
_ROUTER: Final = f"{_PREFIX}-router"
_SUBNET: Final = f"198.18.{os.getpid() % 256}"  # RFC 2544 reserves these addresses for tests.


@dataclass(frozen=True)
class Machine:
    """One machine. Each of its faults is a context manager.

    Attributes:
        folder: It holds the machine's `disk`, and a log with the terminal of each of its programs.
    """

    name: str
    address: str
    folder: Path
    supervisor: Supervisor

    @property
    def namespace(self) -> str:
        return f"{_PREFIX}-{self.name}"

    @property
    def disk(self) -> Path:
        return self.folder / "disk"

    @property
    def home(self) -> Path:
        return self.disk / "home"

    def start(self, program: str, *words: object) -> None:
        """Run `sentinel WORDS` under a name that is unique in the network."""
        environment = {"NETWORK_NAMESPACE": self.namespace, "CLOCK_OFFSET": str(self.folder / "clock")}
        environment |= {"SENTINEL_HOME": str(self.home), "SENTINEL_PASSWORD": PASSWORD, "TMPDIR": str(self.disk)}
        command = ["sentinel_market", *map(str, words)]
        log = self.folder / f"{program}.log"
        self.supervisor.start(program, ModuleProgram(command=command, log=log, environment=environment))

    def exit_code(self, program: str = "") -> int | None:
        """Return None while a program runs. By default it is the one that has the machine's name."""
        return self.supervisor.exit_code(program or self.name)

    def read_terminal(self, program: str = "") -> str:
        return (self.folder / f"{program or self.name}.log").read_text(errors="replace")

    def send_signal(self, number: signal.Signals) -> None:
        """Signal all processes of the machine."""
        for pid in subprocess.check_output(["ip", "netns", "pids", self.namespace]).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), number)

    def limit_upload(self, rate: str) -> None:
        run_command(f"tc -n {self.namespace} qdisc replace dev eth0 root tbf rate {rate} burst 32k latency 200ms")

    @contextmanager
    def killed(self) -> Iterator[None]:
        self.send_signal(signal.SIGSTOP)  # So no process sees another one end, as in a power cut.
        self.send_signal(signal.SIGKILL)
        yield

    @contextmanager
    def stopped(self) -> Iterator[None]:
        self.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.send_signal(signal.SIGCONT)

    @contextmanager
    def partitioned(self) -> Iterator[None]:
        """Drop all packets in silence. The operator loses its uplink, and keeps the verifiers on its LAN."""
        port = "uplink" if self.name == "operator" else self.name
        run_command(f"ip -n {_ROUTER} link set {port} nomaster")
        try:
            yield
        finally:
            run_command(f"ip -n {_ROUTER} link set {port} master {'lan' if self.name in _ON_LAN else 'internet'}")

    @contextmanager
    def with_full_disk(self) -> Iterator[None]:
        """Let another program take all free space, also that which is freed later."""
        filler = self.disk / "filler"
        with filler.open("wb") as file, suppress(OSError):  # This takes nearly all of it at once.
            os.posix_fallocate(file.fileno(), 0, max(1, shutil.disk_usage(self.disk).free - (1 << 20)))
        script = f"while :; do cat /dev/zero >> {filler}; sleep 0.2; done"
        with subprocess.Popen(["sh", "-c", script], stderr=subprocess.DEVNULL, start_new_session=True) as process:
            try:
                while shutil.disk_usage(self.disk).free:
                    time.sleep(0.05)
                yield
            finally:
                os.killpg(process.pid, signal.SIGKILL)
        filler.unlink()

    @contextmanager
    def with_wrong_clock(self, seconds: int) -> Iterator[None]:
        (self.folder / "clock").symlink_to(str(seconds))
        try:
            yield
        finally:
            (self.folder / "clock").unlink()


@contextmanager
def build_machines(folder: Path) -> Iterator[dict[str, Machine]]:
    """Yield the machines by name, or skip the test. At the end, the logs on their disks are copied to their folders."""
    with ExitStack() as cleanup:
        try:
            _build_router(cleanup)
            _mount(folder / "probe", cleanup)
            run_command(f"cc -shared -fPIC -O2 -o {folder / 'clock.so'} {Path(__file__).with_name('clock.c')}")
        except (OSError, subprocess.CalledProcessError) as error:
            reason = f"The chaos campaign was NOT run. It needs root, iproute2, tmpfs and a C compiler: {error}"
            warnings.warn(reason, stacklevel=1)
            pytest.skip(reason)
        supervisor = cleanup.enter_context(closing(_start_supervisor(folder)))
        machines = {}
        for number, name in enumerate((*_ON_LAN, *_ON_INTERNET), 1):
            machine = machines[name] = Machine(name, f"{_SUBNET}.{number}", folder / name, supervisor)
            _mount(machine.disk, cleanup)
            cleanup.callback(_keep_logs, machine)
            _add_namespace(machine.namespace, cleanup)
            cleanup.callback(machine.send_signal, signal.SIGKILL)
            run_command(f"ip -n {_ROUTER} link add {name} type veth peer name eth0 netns {machine.namespace}")
            run_command(f"ip -n {_ROUTER} link set {name} master {'lan' if name in _ON_LAN else 'internet'} up")
            run_command(f"ip -n {machine.namespace} address add {machine.address}/24 dev eth0")
            run_command(f"ip -n {machine.namespace} link set eth0 up")
        yield machines


def _build_router(cleanup: ExitStack) -> None:
    _add_namespace(_ROUTER, cleanup)
    run_command(f"ip link add {_PREFIX} type veth peer name test netns {_ROUTER}")
    run_command(f"ip address add {_SUBNET}.254/24 dev {_PREFIX}")
    run_command(f"ip link set {_PREFIX} up")
    run_command(f"ip -n {_ROUTER} link add uplink type veth peer name downlink")
    for bridge, ports in {"lan": ("test", "uplink"), "internet": ("downlink",)}.items():
        run_command(f"ip -n {_ROUTER} link add {bridge} up type bridge")
        for port in ports:
            run_command(f"ip -n {_ROUTER} link set {port} master {bridge} up")


def _add_namespace(name: str, cleanup: ExitStack) -> None:
    run_command(f"ip netns add {name}")
    cleanup.callback(run_command, f"ip netns delete {name}")
    run_command(f"ip -n {name} link set lo up")


def _mount(disk: Path, cleanup: ExitStack) -> None:
    disk.mkdir(parents=True)
    run_command(f"mount -t tmpfs -o size=512m tmpfs {disk}")
    cleanup.callback(run_command, f"umount --lazy {disk}")


def _start_supervisor(folder: Path) -> Supervisor:
    environment = environment_without_settings() | {
        "LD_PRELOAD": str(folder / "clock.so"),
        "PYTHONPATH": str(Path(__file__).parents[3]),
    }
    return PreloadedSupervisor(
        folder / "fork-server.log", environment, preload="tests.support.chaos.preload", cwd=folder
    )


def _keep_logs(machine: Machine) -> None:
    for log in machine.home.glob("logs/*"):
        shutil.copy(log, machine.folder)
