"""Lists the lines of the contracts that no Solidity test runs. `make coverage` calls this.

The gas tests are left out, because the instrumentation adds gas. The random campaigns are left out too, so that a line
counts only if a test runs it every time.
"""

import re
import sys
import tempfile
from pathlib import Path

from scratch_project import ROOT, copy_project, run_hardhat

RANDOM_TESTS = "^(invariant_|test_RandomHistories)"


def measure_coverage() -> str:
    """Run the tests in a scratch copy, and return the report in the format of lcov."""
    with tempfile.TemporaryDirectory(prefix="coverage-") as name:
        folder = Path(name)
        copy_project(folder)
        (folder / "contracts" / "test" / "Gas.t.sol").unlink()
        result = run_hardhat(folder, "test", "solidity", "--coverage", "--grep-exclude", RANDOM_TESTS)
        if result.returncode:
            sys.exit(f"The tests fail on the instrumented contracts:\n{result.stdout[-6000:]}")
        return (folder / "coverage" / "lcov.info").read_text()


def parse_hit_counts(report: str) -> dict[tuple[str, int], int]:
    """Return how often each line has run, by its file and its number. The tests' own lines are left out."""
    hit_counts = {}
    for file, body in re.findall(r"^SF:([^\n]*)\n(.*?)^end_of_record", report, re.MULTILINE | re.DOTALL):
        if not file.startswith("contracts/test/"):
            for line, count in re.findall(r"^DA:(\d+),(\d+)", body, re.MULTILINE):
                hit_counts[file, int(line)] = int(count)
    return hit_counts


def main() -> int:
    hit_counts = parse_hit_counts(measure_coverage())
    missed = sorted(place for place, count in hit_counts.items() if count == 0)
    for file, line in missed:
        source_lines = (ROOT / file).read_text().splitlines()
        print(f"{file}:{line}: {source_lines[line - 1].strip()}")
    covered = len(hit_counts) - len(missed)
    print(f"{covered} of {len(hit_counts)} lines run, {100 * covered / len(hit_counts):.1f} %")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
