"""Every aggregation rule gives the same bits on every processor and with any number of threads."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys

import numpy as np
import torch

from sentinel_market.check.robust import RULES, _squared_distance, aggregate

PINNED = {
    "mean": "74b176c081fc01dd",
    "trimmed-mean": "0b1d715f82fdf1f7",
    "centred-clipping": "a330737905398abb",
    "multi-krum": "c57185daa58b8f37",
    "distances": "72ea6f83d5fc370a",
}


def numbers(seed: int, size: int) -> torch.Tensor:
    """Of many sizes, with subnormal numbers and both zeros. Made of bits: random floats depend on the processor."""
    bits = np.frombuffer(hashlib.shake_128(bytes([seed])).digest(4 * size), dtype="<u4") & np.uint32(0xBFFFFFFF)
    bits[::7] &= 0x80000000
    bits[1::7] &= 0x807FFFFF
    return torch.from_numpy(bits.view(np.float32))


def hashes() -> dict[str, str]:
    found = {name: hashlib.sha256() for name in (*RULES, "distances")}
    for replicas, size in ((2, 1001), (3, 70_001), (6, 1001), (19, 1001)):
        sums = [numbers(seed, size) for seed in range(replicas)]
        for rule in RULES:
            found[rule].update(aggregate(rule, sums, range(3, 3 + replicas)).numpy().tobytes())
    # Rounding to float32 hides nearly every wrong last bit of a distance, so distances are pinned too.
    for size in (1, 1001, 70_001, 300_000, 1_100_001):
        found["distances"].update(_squared_distance(numbers(0, size), numbers(1, size)).hex().encode())
    return {name: one.hexdigest()[:16] for name, one in found.items()}


def test_the_bits_are_pinned() -> None:
    assert hashes() == PINNED


def test_the_same_bits_without_vector_instructions_and_with_other_threads() -> None:
    environment = {**os.environ, "ATEN_CPU_CAPABILITY": "default", "OMP_WAIT_POLICY": "passive"}
    said = subprocess.check_output([sys.executable, __file__], env=environment, text=True)
    assert said.splitlines() == [str(PINNED)] * 2


def test_the_order_of_zeros_does_not_show() -> None:
    sums = list(torch.tensor([[-0.0, 0.0, 0.0], [0.0, -0.0, 0.0], [0.0, 0.0, -0.0]]))
    assert not aggregate("trimmed-mean", sums, [1, 1, 1]).signbit().any()


if __name__ == "__main__":
    for threads in (1, 3):
        torch.set_num_threads(threads)
        sys.stdout.write(f"{hashes()}\n")
