"""Which lines of the contracts no Solidity test runs: ``make coverage``.

The tests run in a scratch copy that is compiled without the optimizer, as for the mutants: it takes a third of the
time, and the build of this checkout stays as it is. Left out are the tests that measure gas, which markers in the code
add to, and the random campaigns: a line counts when a test runs it each time.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LEFT_OUT = "^(invariant_|test_RandomHistories)"


def copy(folder: Path) -> None:
    """What the tests need, beside the packages of this checkout."""
    shutil.copytree(ROOT / "contracts", folder / "contracts")
    shutil.copytree(ROOT / "tests" / "vectors", folder / "tests" / "vectors")
    shutil.copy(ROOT / "tests" / "mutants" / "hardhat.config.js", folder)
    shutil.copy(ROOT / "package.json", folder)
    (folder / "node_modules").symlink_to(ROOT / "node_modules")
    (folder / "contracts" / "test" / "Gas.t.sol").unlink()


def measure(folder: Path) -> str:
    """Run the tests; the report in the format of lcov."""
    node = Path(sys.executable).with_name("node")
    hardhat = ROOT / "node_modules" / "hardhat" / "dist" / "src" / "cli.js"
    command = [str(node), str(hardhat), "test", "solidity", "--coverage", "--grep-exclude", LEFT_OUT]
    environment = {**os.environ, "HARDHAT_DISABLE_TELEMETRY": "true", "NO_COLOR": "1"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"The tests fail with markers in the code:\n{(done.stdout + done.stderr)[-6000:]}")
    return (folder / "coverage" / "lcov.info").read_text()


def lines(report: str) -> dict[str, dict[int, bool]]:
    """File -> line -> whether it was run."""
    found: dict[str, dict[int, bool]] = {}
    for file, body in re.findall(r"^SF:([^\n]*)\n(.*?)^end_of_record", report, re.MULTILINE | re.DOTALL):
        found[file] = {int(line): count != "0" for line, count in re.findall(r"^DA:(\d+),(\d+)", body, re.MULTILINE)}
    return found


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="coverage-") as name:
        folder = Path(name) / "copy"
        copy(folder)
        report = {file: own for file, own in lines(measure(folder)).items() if not file.startswith("contracts/test/")}
    missing = [(file, line) for file, own in sorted(report.items()) for line, run in sorted(own.items()) if not run]
    for file, line in missing:
        print(f"{file}:{line}: {(ROOT / file).read_text().splitlines()[line - 1].strip()}")
    total = sum(len(own) for own in report.values())
    print(f"{total - len(missing)} of {total} lines run, {100 * (total - len(missing)) / total:.1f} %")
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
