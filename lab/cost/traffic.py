"""Messages and bytes between the seats in one step (``sentinel-lab bench traffic``)."""

from __future__ import annotations

import tempfile
from pathlib import Path

from lab.cost.live import SETTLING, CostSettings, Mesh


def measure(seats: int, steps: int) -> dict[str, float]:
    """The mean of ``node.count_traffic`` over so many steps, for all seats together. Raises Fatal."""
    sizes = CostSettings(dim=64, seq_len=8, microbatch_size=1, stages=2, seats=seats, warmup=SETTLING, steps=steps)
    totals = []
    with (
        tempfile.TemporaryDirectory(prefix="sentinel-cost-") as home,
        Mesh(sizes.spec(), sizes.policy("default"), "traffic", Path(home) / "mesh") as mesh,
    ):
        for count in (SETTLING, steps):
            for _ in range(count):
                mesh.turn()
            totals.append(mesh.traffic)
    return {name: count / steps for name, count in (totals[1] - totals[0]).items()}
