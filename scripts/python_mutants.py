"""Runs the mutants of the Python code, without changing any file.

Imports take most of the time, so one pytest session first runs all named tests without a fault. Then it forks for each
mutant. The child replaces the bytecode of the mutated function, and runs the named test again.
"""

import gc
import importlib
import os
import re
import signal
import sys
from collections.abc import Iterable, Iterator, Sequence
from types import CodeType, FunctionType

import pytest
from _pytest.runner import runtestprotocol
from mutant_list import BREAKS_SET_UP, KILLED, SURVIVED, Mutant, print_verdict
from scratch_project import ROOT

TIMEOUT_SECONDS = 300
IS_STALE = "uses a name that does not exist"
VERDICTS = ("did not finish", KILLED, SURVIVED, BREAKS_SET_UP, IS_STALE)
"""A child's exit code is an index into these."""


def walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object and all that are nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def compile_mutant(mutant: Mutant, functions: Iterable[FunctionType]) -> dict[FunctionType, CodeType]:
    """Return those of the functions that a mutant changes, each with its new bytecode."""
    path = ROOT / mutant.file
    source = path.read_text().replace(mutant.old, mutant.new)
    mutated = {locate(code): code for code in walk_code(compile(source, path, "exec", dont_inherit=True))}
    changed = {}
    for function in functions:
        if (code := mutated.get(locate(function.__code__), function.__code__)) != function.__code__:
            changed[function] = code
    return changed


def locate(code: CodeType) -> tuple[str, str, int]:
    """Return the file, name and first line of a function. A fault inside it changes none of them."""
    return code.co_filename, code.co_qualname, code.co_firstlineno


def find_failure(items: Sequence[pytest.Item]) -> pytest.TestReport | None:
    """Run tests until one does not pass, and return its report. Only the session's fixtures outlive the last test."""
    for index, item in enumerate(items, 1):
        next_item = items[index] if index < len(items) else item.session
        for report in runtestprotocol(item, log=False, nextitem=next_item):
            if not report.passed:
                return report
    return None


def judge_failure(report: pytest.TestReport | None) -> str:
    """Return the verdict on a mutant."""
    if report is None:
        return SURVIVED
    # A mutant that uses an outdated name fails every test, which proves nothing. An unexpected None is a real effect.
    if re.search(r"NameError: |AttributeError: (?!'NoneType')", report.longreprtext):
        return IS_STALE
    return KILLED if report.failed and report.when == "call" else BREAKS_SET_UP


def try_mutant(functions: dict[FunctionType, CodeType], items: Sequence[pytest.Item]) -> str:
    """Run tests with mutated functions in a forked child, and return the verdict."""
    if child := os.fork():
        exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        return VERDICTS[max(exit_code, 0)]
    try:
        signal.alarm(TIMEOUT_SECONDS)
        for function, code in functions.items():
            function.__code__ = code
        os._exit(VERDICTS.index(judge_failure(find_failure(items))))
    finally:
        os._exit(0)


class MutantPlugin:
    """A pytest plugin that takes the place of the loop over the tests."""

    def __init__(self, mutants: Sequence[Mutant]) -> None:
        self.verdicts: dict[Mutant, str] = {}
        self._mutants = mutants
        self._functions: dict[Mutant, dict[FunctionType, CodeType]] = {}

    @pytest.hookimpl(tryfirst=True)  # `conftest.py` then freezes all objects, which hides them from `gc`.
    def pytest_collection_finish(self) -> None:
        for mutant in self._mutants:
            importlib.import_module(mutant.file.removesuffix(".py").replace("/", "."))
        paths = {str(ROOT / mutant.file) for mutant in self._mutants}
        functions = [obj for obj in gc.get_objects() if type(obj) is FunctionType and obj.__code__.co_filename in paths]
        for mutant in self._mutants:
            self._functions[mutant] = compile_mutant(mutant, functions)
            if not self._functions[mutant]:
                pytest.exit(f"{mutant.file}, {mutant.what}: the text to change is in no function: {mutant.old}")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("The tests cannot be collected.")
        if (report := find_failure(session.items)) is not None:
            pytest.exit(f"{report.nodeid} does not pass without any mutant:\n{report.longreprtext}")
        for mutant in self._mutants:
            items = [item for item in session.items if item.nodeid.partition("[")[0] == mutant.test]
            self.verdicts[mutant] = try_mutant(self._functions[mutant], items)
            print_verdict(mutant, self.verdicts[mutant])
        return True


def run_mutants(mutants: Sequence[Mutant]) -> dict[Mutant, str]:
    """Return the verdict on each mutant. Exits if a named test does not pass without a fault."""
    if not mutants:
        return {}
    sys.path.insert(0, str(ROOT))
    plugin = MutantPlugin(mutants)
    tests = sorted({str(ROOT / mutant.test) for mutant in mutants})
    if exit_code := pytest.main(["-q", "--tb=line", *tests], plugins=[plugin]):
        sys.exit(exit_code)
    return plugin.verdicts
