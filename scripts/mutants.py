"""Break the contracts on purpose, one line at a time, and see a test fail each time: ``make mutants``.

``tests/mutants/mutants.toml`` lists small faults and the Solidity test that must notice each. Compiling is what takes
time, so the contracts are compiled once with all faults. In the scratch copy a function has a body for each of its
faults, and the coinbase of the test's blocks chooses one. Only the test that is named runs.

Results are kept in ``runs/mutants.json``, under a digest of the fault, the contracts, the fixtures and its test file.
So an interrupted run goes on where it stopped.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DATA = ROOT / "tests" / "mutants"
STATE = ROOT / "runs" / "mutants.json"
SKIPPED = re.compile(r'//[^\n]*|/\*.*?\*/|"(?:[^"\\\n]|\\.)*"', re.DOTALL)


@dataclass(frozen=True)
class Mutant:
    """One fault: ``old`` becomes ``new`` in ``file``, and ``test`` (``File.test_Name``) has to fail."""

    number: int
    what: str
    file: str
    old: str
    new: str
    test: str

    @property
    def test_file(self) -> str:
        return f"contracts/test/{self.test.split('.')[0]}.t.sol"

    @property
    def test_name(self) -> str:
        return self.test.split(".")[1]


def load() -> list[Mutant]:
    tables = tomllib.loads((DATA / "mutants.toml").read_text())
    entries = [(file, entry) for file, own in tables.items() for entry in own]
    return [Mutant(number=n, file=f"contracts/{file}.sol", **entry) for n, (file, entry) in enumerate(entries, 1)]


def problems(mutants: Iterable[Mutant], root: Path = ROOT) -> list[str]:
    """Mutants that do not fit the sources any more."""
    found = []
    for mutant in mutants:
        source, test = root / mutant.file, root / mutant.test_file
        times = source.read_text().count(mutant.old) if source.exists() else 0
        if times != 1:
            found.append(
                f"{mutant.file}, {mutant.what}: the text to change occurs {times} times, not once: {mutant.old}"
            )
        elif body_around(source.read_text(), mutant.old) is None:
            found.append(f"{mutant.file}, {mutant.what}: the text to change is in no function: {mutant.old}")
        if not test.exists() or f"function {mutant.test_name}(" not in test.read_text():
            found.append(f"{mutant.file}, {mutant.what}: there is no test {mutant.test}")
    return found


def body_around(text: str, part: str) -> tuple[int, int] | None:
    """From after the opening to before the closing brace of the function around ``part``."""
    plain = SKIPPED.sub(lambda found: " " * len(found[0]), text)
    place, depth, start = text.index(part), 0, 0
    for index, letter in enumerate(plain):
        if letter == "{":
            depth += 1
            if depth == 2:
                start = index + 1
        elif letter == "}":
            if depth == 2 and start <= place < index:
                return start, index
            depth -= 1
    return None


def switched(text: str, mutants: Iterable[Mutant]) -> str:
    """The source with a body for each mutant beside the right one."""
    bodies: dict[tuple[int, int], list[Mutant]] = {}
    for mutant in mutants:
        span = body_around(text, mutant.old)
        assert span is not None
        bodies.setdefault(span, []).append(mutant)
    for (start, end), own in sorted(bodies.items(), reverse=True):
        body = text[start:end]
        branches = "".join(
            f"if (block.coinbase == address({one.number})) {{ // {one.what}\n{body.replace(one.old, one.new)}}} else "
            for one in own
        )
        text = f"{text[:start]}{branches}{{{body}}}{text[end:]}"
    return text


def digest(mutant: Mutant) -> str:
    texts = (mutant.what, mutant.file, mutant.old, mutant.new, mutant.test)
    parts = [repr(texts).encode(), (ROOT / "package-lock.json").read_bytes()]
    shared = [path for path in sorted((ROOT / "contracts").rglob("*.sol")) if not path.name.endswith(".t.sol")]
    parts += [path.read_bytes() for path in (*shared, ROOT / mutant.test_file)]
    return hashlib.sha256(b"".join(hashlib.sha256(part).digest() for part in parts)).hexdigest()


@dataclass(frozen=True)
class Scratch:
    """A copy of the sources, with mutants to choose from."""

    folder: Path

    def build(self, mutants: Sequence[Mutant]) -> str:
        """Make the copy and compile its contracts; returns what Hardhat prints."""
        folder = self.folder
        shutil.copytree(ROOT / "contracts", folder / "contracts")
        shutil.copytree(ROOT / "tests" / "vectors", folder / "tests" / "vectors")
        shutil.copy(DATA / "hardhat.config.js", folder)
        shutil.copy(ROOT / "package.json", folder)
        (folder / "node_modules").symlink_to(ROOT / "node_modules")
        for file in {mutant.file for mutant in mutants}:
            own = [mutant for mutant in mutants if mutant.file == file]
            (folder / file).write_text(switched((ROOT / file).read_text(), own))
        # What is pure may not look at the block.
        for path in (folder / "contracts").rglob("*.sol"):
            path.write_text(re.sub(r"\bpure\b", "view", path.read_text()))
        return self.hardhat("build", "--quiet", "--no-tests")

    def hardhat(self, *arguments: str, mutant: int = 0) -> str:
        """What Hardhat prints."""
        node = Path(sys.executable).with_name("node")
        done = subprocess.run(
            [str(node), str(ROOT / "node_modules" / "hardhat" / "dist" / "src" / "cli.js"), *arguments],
            cwd=self.folder,
            env={**os.environ, "HARDHAT_DISABLE_TELEMETRY": "true", "NO_COLOR": "1", "MUTANT": f"0x{mutant:040x}"},
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stdout + done.stderr

    def run(self, test_file: str, names: Iterable[str], number: int = 0) -> tuple[int, int, str]:
        """How many of these tests passed and failed with a mutant (0: none), and what was printed."""
        pattern = rf"^({'|'.join(names)})\("
        out = self.hardhat("test", "solidity", test_file, "--grep", pattern, "--no-compile", mutant=number)
        counts = [
            int((re.findall(rf"^\s*(\d+) {word}$", out, re.MULTILINE) or [0])[0]) for word in ("passing", "failing")
        ]
        return counts[0], counts[1], out


def judge(passed: int, failed: int, out: str) -> str:
    if "setUp()" in out:
        return "breaks the set-up of its test: nothing is learnt"
    if failed:
        return "killed"
    return "survived" if passed else "did not run: " + out.strip()[-300:]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("only", nargs="*", help="only mutants whose file, description or test contains one of these")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="how many at a time (default: one a core)"
    )
    options = parser.parse_args()
    mutants = load()
    if wrong := problems(mutants):
        print("\n".join(wrong), file=sys.stderr)
        return 1
    if options.only:
        mutants = [one for one in mutants if any(word in f"{one.file} {one.what} {one.test}" for word in options.only)]
    state: dict[str, str] = json.loads(STATE.read_text()) if STATE.exists() else {}
    keys = {mutant: digest(mutant) for mutant in mutants}
    waiting = sorted((mutant for mutant in mutants if keys[mutant] not in state), key=lambda one: one.test_file)
    print(f"{len(mutants)} mutants, {len(mutants) - len(waiting)} of them seen before", flush=True)
    started = time.monotonic()

    def attempt(built: Scratch, test_file: str, own: list[Mutant]) -> str:
        """Try the mutants of a test file; what is wrong with the file itself, if anything."""
        with tempfile.TemporaryDirectory(prefix="mutants-") as folder:
            # A copy for each test file: Hardhat reads all compiled tests whenever it starts.
            scratch = Scratch(shutil.copytree(built.folder, Path(folder) / "copy", symlinks=True))
            names = sorted({mutant.test_name for mutant in own})
            passed, failed, out = scratch.run(test_file, names)
            if failed or passed < len(names):
                return f"{test_file} fails without any mutant:\n{out[-3000:]}"
            for mutant in own:
                result = judge(*scratch.run(test_file, [mutant.test_name], mutant.number))
                state[keys[mutant]] = result
                STATE.parent.mkdir(exist_ok=True)
                STATE.write_text(json.dumps(state, indent=0))
                print(f"{time.monotonic() - started:6.0f} s  {result:9} {mutant.file}: {mutant.what}", flush=True)
        return ""

    with tempfile.TemporaryDirectory(prefix="mutants-") as base, ThreadPoolExecutor(options.jobs) as pool:
        built = Scratch(Path(base))
        if waiting and "Error" in (out := built.build(waiting)):
            print(f"The contracts do not compile with their mutants:\n{out[-3000:]}", file=sys.stderr)
            return 1
        groups = [(test_file, list(own)) for test_file, own in groupby(waiting, key=lambda one: one.test_file)]
        broken = [text for text in pool.map(lambda group: attempt(built, *group), groups) if text]
    if broken:
        print("\n".join(broken), file=sys.stderr)
        return 1
    return table(mutants, [state[keys[mutant]] for mutant in mutants])


def table(mutants: list[Mutant], results: list[str]) -> int:
    """Print a line a file, and every mutant that was not killed."""
    print(f"\n{'contract':<36} {'mutants':>7} {'killed':>7}")
    for file in dict.fromkeys(mutant.file for mutant in mutants):
        own = [result for mutant, result in zip(mutants, results, strict=True) if mutant.file == file]
        print(f"{file:<36} {len(own):>7} {own.count('killed'):>7}")
    alive = [(mutant, result) for mutant, result in zip(mutants, results, strict=True) if result != "killed"]
    for mutant, result in alive:
        print(f"\n{mutant.file}, {mutant.what}: {result}\n  - {mutant.old}\n  + {mutant.new}\n  test: {mutant.test}")
    print(f"\n{len(mutants) - len(alive)} of {len(mutants)} killed")
    return 1 if alive else 0


if __name__ == "__main__":
    sys.exit(main())
