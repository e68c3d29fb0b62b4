"""Play seeds of the simulation, and print the broken assertions. A single seed also prints its moves and logs."""

from __future__ import annotations

import argparse
import logging
import sys

from testbed.simulation.assertions import find_excess_pay
from testbed.simulation.world import simulate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of seeds")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO if arguments.count == 1 else logging.ERROR, format="%(message)s")

    results = []
    for seed in range(arguments.first, arguments.first + arguments.count):
        result = simulate(seed)
        results.append(result)
        print(f"Seed {seed} has the digest {result.digest}.", *result.violations, sep="\n  ", flush=True)
    excess = find_excess_pay(results)
    for violation in excess:
        print(violation)
    if excess or any(result.violations for result in results):
        sys.exit(1)


if __name__ == "__main__":
    main()
