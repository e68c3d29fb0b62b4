"""Play seeds of the simulation, and print the broken assertions. A single seed also prints its moves and logs."""

import argparse
import logging
import sys

from testbed.simulation.world import simulate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of seeds")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO if arguments.count == 1 else logging.ERROR, format="%(message)s")

    has_failed = False
    for seed in range(arguments.first, arguments.first + arguments.count):
        result = simulate(seed)
        has_failed |= bool(result.violations)
        print(f"Seed {seed} has the digest {result.digest}.", *result.violations, sep="\n  ", flush=True)
    if has_failed:
        sys.exit(1)


if __name__ == "__main__":
    main()
