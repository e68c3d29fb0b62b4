"""The mutants in `tests/mutants/`: one-line faults, each with the test that must notice it."""

import ast
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass

from scratch_project import ROOT

KILLED = "killed"
SURVIVED = "survived"
BREAKS_SET_UP = "breaks the set-up of its test, which proves nothing"


@dataclass(frozen=True, kw_only=True)
class Mutant:
    """One fault: `old` becomes `new` in `file`, and then the test must fail.

    Attributes:
        number: Its place in its list, from 1.
        group: The name of its table in the list: a contract, or a duty of the Python code.
    """

    number: int
    group: str
    what: str
    file: str
    old: str
    new: str
    test_file: str
    test_name: str

    @property
    def test(self) -> str:
        return f"{self.test_file}::{self.test_name}"

    @property
    def is_python(self) -> bool:
        return self.file.endswith(".py")


def load_mutants() -> list[Mutant]:
    """Read the mutants of the Python code, and then those of the contracts."""
    mutants = []
    for name in ("python.toml", "contracts.toml"):
        groups = tomllib.loads((ROOT / "tests" / "mutants" / name).read_text())
        entries = [(group, entry) for group in groups for entry in groups[group]]
        for number, (group, entry) in enumerate(entries, 1):
            if name == "python.toml":
                path, test_name = entry.pop("test").split("::")
                test_file = f"tests/{path}" if path.startswith("integration/") else f"tests/unit/{path}"
            else:
                path, test_name = entry.pop("test").split(".")
                test_file = f"contracts/test/{path}.t.sol"
                entry["file"] = f"contracts/{group}.sol"
            mutants.append(Mutant(number=number, group=group, test_file=test_file, test_name=test_name, **entry))
    return mutants


def find_stale_mutants(mutants: Iterable[Mutant]) -> list[str]:
    """Return a sentence for each mutant that no longer fits the sources."""
    problems = []
    for mutant in mutants:
        label = f"{mutant.file}, {mutant.what}"
        if (count := _read(mutant.file).count(mutant.old)) != 1:
            problems.append(f"{label}: the text to change occurs {count} times, not once: {mutant.old}")
        elif mutant.is_python:
            try:
                ast.parse(_read(mutant.file).replace(mutant.old, mutant.new))
            except SyntaxError:
                problems.append(f"{label}: the changed file is not valid Python")
        if f" {mutant.test_name}(" not in _read(mutant.test_file):
            problems.append(f"{label}: there is no test {mutant.test}")
    return problems


def print_verdict(mutant: Mutant, verdict: str) -> None:
    print(f"{verdict:9} {mutant.file}: {mutant.what}", flush=True)


def _read(file: str) -> str:
    return (ROOT / file).read_text() if (ROOT / file).exists() else ""
