"""Runs the mutants of the contracts.

Compiling takes most of the time, so the contracts are compiled once with all faults. In the scratch copy a function has
one body for each of its faults, and the coinbase of the test's blocks chooses among them. Only the named test runs.

Results are kept in `runs/mutants.json`, under a digest of the fault, the contracts, the fixtures and its test file. So
an interrupted run continues where it stopped.
"""

import hashlib
import json
import re
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from mutant_list import BREAKS_SET_UP, KILLED, SURVIVED, Mutant, print_verdict
from scratch_project import ROOT, copy_project, run_hardhat

RESULTS_FILE = ROOT / "runs" / "mutants.json"
COMMENT_OR_STRING = re.compile(r'//[^\n]*|/\*.*?\*/|"(?:[^"\\\n]|\\.)*"', re.DOTALL)


@dataclass(frozen=True)
class TestRun:
    """How many tests have passed and failed, and what Hardhat has printed."""

    passed: int
    failed: int
    output: str

    @property
    def verdict(self) -> str:
        """The verdict on the mutant of this run."""
        if "setUp()" in self.output:
            return BREAKS_SET_UP
        if self.failed:
            return KILLED
        if self.passed:
            return SURVIVED
        return f"did not run: {self.output.strip()[-300:]}"


class Results:
    """The verdicts on the mutants, with those of earlier runs on the same sources. It is thread-safe."""

    def __init__(self, mutants: Iterable[Mutant]) -> None:
        self._digests = {mutant: compute_digest(mutant) for mutant in mutants}
        self._verdicts: dict[str, str] = json.loads(RESULTS_FILE.read_text()) if RESULTS_FILE.exists() else {}
        self._lock = threading.Lock()

    def get(self, mutant: Mutant) -> str | None:
        return self._verdicts.get(self._digests[mutant])

    def save(self, mutant: Mutant, verdict: str) -> None:
        with self._lock:
            self._verdicts[self._digests[mutant]] = verdict
            RESULTS_FILE.parent.mkdir(exist_ok=True)
            RESULTS_FILE.write_text(json.dumps(self._verdicts, indent=0))


def find_function_body(source: str, text: str) -> tuple[int, int] | None:
    """Return the start and the end of the function body that contains `text`, without its braces."""
    code = COMMENT_OR_STRING.sub(lambda match: " " * len(match[0]), source)
    position = source.index(text)
    depth = 0
    start = 0
    for index, character in enumerate(code):
        if character == "{":
            depth += 1
            if depth == 2:
                start = index + 1
        elif character == "}":
            if depth == 2 and start <= position < index:
                return start, index
            depth -= 1
    return None


def insert_mutants(source: str, mutants: Iterable[Mutant]) -> str:
    """Return the source with a branch for each mutant before the correct body of its function."""
    mutants_by_body: dict[tuple[int, int], list[Mutant]] = {}
    for mutant in mutants:
        span = find_function_body(source, mutant.old)
        if span is None:
            sys.exit(f"{mutant.file}, {mutant.what}: the text to change is in no function: {mutant.old}")
        mutants_by_body.setdefault(span, []).append(mutant)
    for start, end in sorted(mutants_by_body, reverse=True):
        body = source[start:end]
        branches = ""
        for mutant in mutants_by_body[start, end]:
            mutated_body = body.replace(mutant.old, mutant.new)
            branches += f"if (block.coinbase == address({mutant.number})) {{ // {mutant.what}\n{mutated_body}}} else "
        source = f"{source[:start]}{branches}{{{body}}}{source[end:]}"
    return source


def compute_digest(mutant: Mutant) -> str:
    """Return a digest of everything that the verdict on a mutant depends on."""
    fields = (mutant.what, mutant.file, mutant.old, mutant.new, mutant.test)
    contracts = [path for path in sorted((ROOT / "contracts").rglob("*.sol")) if not path.name.endswith(".t.sol")]
    digest = hashlib.sha256(repr(fields).encode())
    for path in (ROOT / "package-lock.json", *contracts, ROOT / mutant.test_file):
        digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def build_mutants(folder: Path, mutants: Sequence[Mutant]) -> None:
    """Copy the project into a folder, and compile its contracts with all these mutants."""
    copy_project(folder)
    for file in {mutant.file for mutant in mutants}:
        file_mutants = [mutant for mutant in mutants if mutant.file == file]
        (folder / file).write_text(insert_mutants((ROOT / file).read_text(), file_mutants))
    for path in (folder / "contracts").rglob("*.sol"):  # A pure function may not read the coinbase.
        path.write_text(re.sub(r"\bpure\b", "view", path.read_text()))
    result = run_hardhat(folder, "build", "--quiet", "--no-tests")
    if result.returncode:
        sys.exit(f"The contracts do not compile with their mutants:\n{result.stdout[-3000:]}")


def run_tests(folder: Path, test_file: str, names: Iterable[str], *, mutant: int = 0) -> TestRun:
    """Run some tests of a file with one mutant, or with none for 0."""
    pattern = rf"^({'|'.join(names)})\("
    output = run_hardhat(folder, "test", "solidity", test_file, "--grep", pattern, "--no-compile", mutant=mutant).stdout

    def count(outcome: str) -> int:
        match = re.search(rf"^\s*(\d+) {outcome}$", output, re.MULTILINE)
        return int(match[1]) if match else 0

    return TestRun(count("passing"), count("failing"), output)


def test_mutants(build: Path, mutants: Sequence[Mutant], results: Results) -> None:
    """Try mutants that share a test file. They get their own copy, because Hardhat loads all compiled tests."""
    test_file = mutants[0].test_file
    with tempfile.TemporaryDirectory(prefix="mutants-") as name:
        folder = shutil.copytree(build, Path(name) / "copy", symlinks=True)
        test_names = sorted({mutant.test_name for mutant in mutants})
        baseline = run_tests(folder, test_file, test_names)
        if baseline.failed or baseline.passed < len(test_names):
            sys.exit(f"{test_file} fails without any mutant:\n{baseline.output[-3000:]}")
        for mutant in mutants:
            verdict = run_tests(folder, test_file, [mutant.test_name], mutant=mutant.number).verdict
            results.save(mutant, verdict)
            print_verdict(mutant, verdict)


def run_mutants(mutants: Sequence[Mutant], *, jobs: int) -> dict[Mutant, str | None]:
    """Return the verdict on each mutant. `jobs` test files run at a time."""
    if not mutants:
        return {}
    results = Results(mutants)
    pending = [mutant for mutant in mutants if results.get(mutant) is None]
    print(f"{len(mutants)} mutants of the contracts, {len(mutants) - len(pending)} of them seen before", flush=True)

    by_test_file: dict[str, list[Mutant]] = {}
    for mutant in pending:
        by_test_file.setdefault(mutant.test_file, []).append(mutant)
    with tempfile.TemporaryDirectory(prefix="mutants-") as build, ThreadPoolExecutor(jobs) as pool:
        if pending:
            build_mutants(Path(build), pending)
        for future in [pool.submit(test_mutants, Path(build), group, results) for group in by_test_file.values()]:
            future.result()
    return {mutant: results.get(mutant) for mutant in mutants}
