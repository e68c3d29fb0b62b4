"""The source of time of a worker or a verifier. Tests replace the clock, so that a timeout needs no waiting."""

import time


class Clock:
    """This machine's clocks. Times on the chain are block timestamps, and never come from here."""

    def now(self) -> float:
        """Return monotonic seconds since an arbitrary start. The seconds stand still while the machine is suspended."""
        return time.monotonic()

    def wall_time(self) -> float:
        """Return the seconds since the epoch, which include a suspension."""
        return time.time()
