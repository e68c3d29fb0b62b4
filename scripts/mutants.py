"""Mutation tests: each small fault in `tests/mutants/` must make its test fail. `make mutants` calls this."""

import argparse
import os
import sys
from collections.abc import Mapping, Sequence

import contract_mutants
import python_mutants
from mutant_list import KILLED, Mutant, find_stale_mutants, load_mutants

from sentinel_market.utils.startup import quick_exit


def print_summary(verdicts: Mapping[Mutant, str | None]) -> None:
    """Print a line for each group, and then every mutant that was not killed."""
    print(f"\n{'':<24} {'mutants':>7} {'killed':>7}")
    for group in dict.fromkeys(mutant.group for mutant in verdicts):
        of_group = [verdict for mutant, verdict in verdicts.items() if mutant.group == group]
        print(f"{group:<24} {len(of_group):>7} {of_group.count(KILLED):>7}")
    survivors = [mutant for mutant, verdict in verdicts.items() if verdict != KILLED]
    for mutant in survivors:
        print(f"\n{mutant.file}, {mutant.what}: {verdicts[mutant]}")
        print(f"  - {mutant.old}\n  + {mutant.new}\n  test: {mutant.test}")
    print(f"\n{len(verdicts) - len(survivors)} of {len(verdicts)} killed")


def is_selected(mutant: Mutant, words: Sequence[str]) -> bool:
    """Return whether the command line's words select a mutant. No words select all."""
    return not words or any(word in f"{mutant.group} {mutant.file} {mutant.what} {mutant.test}" for word in words)


def main() -> int:
    parser = argparse.ArgumentParser(description="Check that each small fault makes a test fail.")
    parser.add_argument("only", nargs="*", help="only mutants whose group, file, description or test has one of these")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="Solidity tests at a time (default: the cores)"
    )
    options = parser.parse_args()

    mutants = [mutant for mutant in load_mutants() if is_selected(mutant, options.only)]
    if not mutants:
        sys.exit(f"No mutant matches {' or '.join(options.only)}.")
    if problems := find_stale_mutants(mutants):
        sys.exit("\n".join(problems))
    verdicts = python_mutants.run_mutants([mutant for mutant in mutants if mutant.is_python])
    verdicts |= contract_mutants.run_mutants([mutant for mutant in mutants if not mutant.is_python], jobs=options.jobs)
    print_summary(verdicts)
    return 0 if set(verdicts.values()) == {KILLED} else 1


if __name__ == "__main__":
    with quick_exit():  # The tests freeze this process's objects.
        sys.exit(main())
