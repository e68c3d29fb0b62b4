"""From the page's two lines to a paid step, and through an upgrade of the network.

A member installs the program in a new virtual environment in another network namespace, and earns in a job. During a
second job, the operator switches to a copy of this checkout with a higher protocol version and one more database
revision. The worker must print the line that upgrades it, keep its stake, and earn again. The first job's history and
model must still be there.

It needs root and `ip`. The namespaces reach no package index, so the member's environment links to this one's
packages, but only to those that the wheel requires.

    python -m lab.bench.upgrade
"""

import argparse
import json
import os
import re
import shlex
import shutil
import sqlite3
import ssl
import subprocess
import sys
import tempfile
import venv
from collections.abc import Iterable
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from packaging.requirements import Requirement
from packaging.version import Version

from lab.bench.namespaces import ADDRESSES, Command, three_machines, write_sums
from sentinel_market.coordinator.wheel import build_wheel
from sentinel_market.utils.version import NUMERICS_VERSION, PROTOCOL_VERSION, __version__

ROOT: Final = Path(__file__).parents[2]
HOST: Final = ADDRESSES["operator"]
PORT: Final = 8700
_REVISION: Final = """\
import sqlalchemy as sa
from alembic import op

revision = "next"
down_revision = "{head}"


def upgrade() -> None:
    op.add_column("jobs", sa.Column("note", sa.String()))
"""


def list_required(requirements: Iterable[str], extras: Iterable[str], found: set[tuple[str, str]]) -> None:
    """Add the name and each extra of every package that these requirements need, directly or not, to `found`."""
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or any(requirement.marker.evaluate({"extra": extra}) for extra in extras):
            for extra in ("", *requirement.extras):
                if (requirement.name, extra) not in found:
                    found.add((requirement.name, extra))
                    list_required(metadata.requires(requirement.name) or (), [extra], found)


def make_environment(folder: Path) -> int:
    """Make a virtual environment with pip and the wheel's dependencies, and return the number of those."""
    venv.create(folder, symlinks=True, with_pip=True)
    subprocess.run([folder / "bin" / "pip", "uninstall", "--quiet", "--yes", "setuptools"], check=True)
    declared = re.findall(rb"^Requires-Dist: (.*)$", build_wheel().content, re.MULTILINE)
    found: set[tuple[str, str]] = set()
    list_required([line.decode() for line in declared], ["tune"], found)
    packages = {package.name: package for package in (metadata.distribution(name) for name, _ in found)}
    site_packages = next(folder.glob("lib/python*/site-packages"))
    for package in packages.values():
        entries = {line.partition(",")[0].partition("/")[0] for line in str(package.read_text("RECORD")).splitlines()}
        for entry in entries - {"..", "__pycache__"}:
            if not (site_packages / entry).exists():
                (site_packages / entry).symlink_to(str(package.locate_file(entry)))
    return len(packages)


def make_next_release(folder: Path, head: str) -> None:
    """Copy this checkout as a release that is not compatible, and add a revision after `head` to its database."""
    for package in ("sentinel_detector", "sentinel_market", "worker", "verifier"):
        shutil.copytree(ROOT / package, folder / package)
    # This link leads the copy to the checkout's Anvil, which the namespaces cannot download.
    manifest = folder / "sentinel_market/network/testnet/npm/package.json"
    manifest.unlink()
    manifest.symlink_to(ROOT / "package.json")
    major, minor, _ = Version(__version__).release
    changes = {__version__: f"{major}.{minor + 1}.0"}
    for name, number in (("PROTOCOL", PROTOCOL_VERSION), ("NUMERICS", NUMERICS_VERSION)):
        changes[f"{name}_VERSION: Final = {number}"] = f"{name}_VERSION: Final = {number + 1}"
    versions = folder / "sentinel_market" / "utils" / "version.py"
    for old, new in changes.items():
        versions.write_text(versions.read_text().replace(old, new))
    revision = folder / "sentinel_market/coordinator/database/migrations/versions/next.py"
    revision.write_text(_REVISION.format(head=head))


def read_page(path: str) -> Any:
    """Return the JSON that the page shows, as a browser does whose user has accepted the certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with closing(HTTPSConnection(HOST, PORT, context=context, timeout=60)) as connection:
        connection.request("GET", path)
        return json.load(connection.getresponse())


def report(finding: str, holds: bool = True) -> None:
    """Print a finding, or end the run if it does not hold."""
    if not holds:
        raise SystemExit(f"FAILED: {finding}")
    print(finding, flush=True)


class Scenario:
    """The operator, a worker and a submitter. The two members share one virtual environment."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder = folder
        self._cleanup = cleanup
        self._environment = {"PATH": f"{folder / 'venv' / 'bin'}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}

    def start(self, machine: str, line: str, **variables: str) -> Command:
        """Run a shell command on a machine."""
        words, home = ["sh", "-c", f"exec {line}"], self._folder / machine
        command = Command(words, machine=machine, home=home, environment=self._environment | variables)
        self._cleanup.callback(command.stop)
        return command

    def run(self, machine: str, line: str, *, exit_code: int = 0) -> str:
        """Run a shell command to its end, and return its output."""
        command = self.start(machine, line)
        if command.process.wait() != exit_code:
            raise SystemExit(f"`{line}` has ended with exit code {command.process.returncode}:\n{command.output}")
        return command.output

    def start_network(self, checkout: Path, *flags: str) -> tuple[Command, dict[str, str]]:
        """Run the network from a checkout, and return the operator's command and the lines of the page."""
        line = shlex.join([sys.executable, "-P", "-m", "sentinel_market", "network", "up", "--share", HOST, *flags])
        operator = self.start("operator", line, PYTHONPATH=str(checkout))
        printed = operator.wait_for(r"pip install .*")
        lines = read_page(f"/api/join?origin=https://{HOST}:{PORT}")
        report(f"The operator's terminal and the page show: {printed}", printed == lines["install"])
        return operator, lines

    def tune_line(self, lines: dict[str, str], name: str, steps: int) -> str:
        """Return the page's line for submitters, with a tiny model."""
        join_line = lines["tune"].partition(" --network ")[2]
        data = write_sums(self._folder)
        return f"sentinel tune tiny {data} --network {join_line} --offline --steps {steps} --out {name}"

    def earn(self, lines: dict[str, str], name: str) -> Command:
        """Start the worker with the page's line, train a job, and return the worker once it has its pay."""
        worker = self.start("worker", lines["earn"])
        worker.wait_for("Waiting for a job as")
        self.run("submitter", self.tune_line(lines, name, 4))
        version = self.run("worker", "sentinel --version").strip()
        pay = worker.wait_for(r"(?s)claimed.*?Withdrew [^\n]*").splitlines()[-1]
        report(f"`{lines['earn']}` with {version}: {pay}")
        return worker

    def read_stake(self) -> int:
        """Return the worker's stake in base units, free or reserved."""
        (identity,) = json.loads(self.run("worker", "sentinel status --json"))
        return int(identity["stake"])

    def read_schema(self) -> str:
        """Return the revision of the coordinator's database."""
        file = self._folder / "operator/.sentinel/network/coordinator/coordinator.sqlite3"
        with closing(sqlite3.connect(file)) as database:
            return str(database.execute("SELECT version_num FROM alembic_version").fetchone()[0])

    def play(self) -> None:
        """Run the whole scenario."""
        report(f"The new environment has the wheel's {make_environment(self._folder / 'venv')} dependencies.")
        operator, lines = self.start_network(ROOT)
        refusal = self.run("worker", re.sub("sha256=.{8}", "sha256=00000000", lines["install"]), exit_code=1)
        report("pip refuses the wheel under another hash.", "DO NOT MATCH THE HASHES" in refusal)
        self.run("worker", lines["install"])
        program = "from sentinel_market.coordinator.wheel import *; print(build_wheel().release.sha256)"
        sha256 = self.run("worker", f"python -c '{program}'").strip()
        size = len(build_wheel().content)
        report(f"The installation would serve the same wheel, of {size:,} bytes.", sha256 in lines["install"])
        worker = self.earn(lines, "first")
        history, schema = read_page("/api/jobs/1"), self.read_schema()
        stake = self.read_stake()

        submitter = self.start("submitter", self.tune_line(lines, "unfinished", 5000))
        submitter.wait_for(r"[Ss]tep [1-9][0-9]*/")
        operator.stop()
        make_next_release(self._folder / "next", schema)
        _, new_lines = self.start_network(self._folder / "next", "--interrupt-jobs")
        report(f"The schema went from {schema} to {self.read_schema()}.", self.read_schema() != schema)
        report("The join line is the same.", new_lines["earn"] == lines["earn"])
        advice = worker.wait_for(r"(?s)Error: .*pip install .*\n").strip()
        upgrade = advice.splitlines()[-1].strip()
        report(f"The worker ends with exit code {worker.process.wait()}: {advice}", upgrade == new_lines["install"])
        report("The waiting submitter gets the same line.", submitter.wait_for(r"pip install .*(?=\n)") == upgrade)
        report("Neither shows a traceback.", "Traceback" not in worker.output + submitter.output)
        report("Joining again prints the same line.", upgrade in self.run("worker", lines["earn"], exit_code=4))
        report("The old program still shows the stake.", self.read_stake() == stake)

        self.run("worker", upgrade)
        self.run("submitter", "sentinel job close 2")
        self.earn(new_lines, "second")
        report("The worker has lost nothing in the job that the upgrade interrupted.", self.read_stake() == stake)
        now = read_page("/api/jobs/1")
        changed = [name for name in history if history[name] != now[name]]
        report(f"Of the {len(history)} fields of the first job's page, these have changed: {changed}")
        self.run("submitter", "sentinel job pull 1 again")
        first, again = (
            sorted((self._folder / "submitter" / name).glob("*.safetensors")) for name in ("first", "again")
        )
        is_equal = bool(first) and [file.read_bytes() for file in first] == [file.read_bytes() for file in again]
        report("The upgraded program fetches the same model of the first job.", is_equal)


def main() -> None:
    """Set up the namespaces, and print each finding."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keep", type=Path, help="a new folder in which the homes stay")
    arguments = parser.parse_args()
    with ExitStack() as cleanup:
        folder = Path(arguments.keep or cleanup.enter_context(tempfile.TemporaryDirectory())).absolute()
        folder.mkdir(exist_ok=True)
        cleanup.enter_context(three_machines())
        Scenario(folder, cleanup).play()


if __name__ == "__main__":
    main()
