"""Play seeds of the simulation, and print the broken assertions and the events. One seed also prints its logs."""

import argparse
import logging
import sys
from collections import Counter

from testbed.simulation.world import simulate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of seeds")
    parser.add_argument("--audit", choices=("sample", "all"), help="the mode of all jobs; by default, each draws one")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO if arguments.count == 1 else logging.ERROR, format="%(message)s")

    has_failed = False
    events: Counter[str] = Counter()
    for seed in range(arguments.first, arguments.first + arguments.count):
        result = simulate(seed, audit=arguments.audit)
        events += result.events
        has_failed |= bool(result.violations)
        print(f"Seed {seed} has the digest {result.digest}.", *result.violations, sep="\n  ", flush=True)
    print(*(f"{count:6} {event}" for event, count in sorted(events.items())), sep="\n")
    if has_failed:
        sys.exit(1)


if __name__ == "__main__":
    main()
