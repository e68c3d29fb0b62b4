"""Typical machines, as they would list themselves. They are calculated from published figures, and none was measured.

The RTX 4090 has the speeds of `lab.harness.step_count.count_listed_flops`, and the H100 half of its published peak.
All have a home link of 20 Mbit/s and 100 ms, and an NVMe disk.
"""

from dataclasses import replace
from typing import Final

from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.network.chain.deployer import MAX_JOB_SLOTS
from sentinel_market.network.chain.deployment import Bounds
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.protocol.costs.rates import usual_hourly_price
from sentinel_market.protocol.listing import MAX_AMOUNT, Listing, Machine
from sentinel_market.protocol.signing import to_checksum_address
from sentinel_market.submitter.quoting.request import MarketState
from sentinel_market.utils.amounts import TEST_CURRENCY

PORTABLE_SLOWDOWN_ON_GPU: Final = 2.5
"""The speed that a GPU lists for its own kernels in bf16, over the one that it lists for the portable class."""
PORTABLE_SLOWDOWN_ON_CPU: Final = 2.0
"""The time of a step in the portable class over its time with the CPU's own kernels in fp32."""


def _machine(device: str, *, gpu_gib: int, host_gb: int, fp32_flops: float, half_flops: float) -> Machine:
    portable_flops = half_flops / PORTABLE_SLOWDOWN_ON_GPU if gpu_gib else fp32_flops / PORTABLE_SLOWDOWN_ON_CPU
    return Machine(
        device=device,
        gpu_bytes=gpu_gib << 30,
        host_bytes=host_gb * 10**9,
        disk_bytes=200 * 10**9,
        fp32_flops=int(fp32_flops),
        half_flops=int(half_flops),
        portable_flops=int(portable_flops),
        uplink=20 * 10**6,
        round_trip_ms=100,
        disk_speed=2 * 10**9,
    )


MACHINES: Final = {
    "cpu": _machine("CPU", gpu_gib=0, host_gb=16, fp32_flops=100e9, half_flops=10e9),
    "cpu server": _machine("CPU server", gpu_gib=0, host_gb=64, fp32_flops=2e12, half_flops=2e11),
    "24gb": _machine("GeForce RTX 4090", gpu_gib=24, host_gb=64, fp32_flops=54.9e12, half_flops=81.5e12),
    "80gb": _machine("H100", gpu_gib=80, host_gb=256, fp32_flops=67e12 / 2, half_flops=989e12 / 2),
}

TEST_MARKET: Final = MarketState(
    min_stake=10**TEST_CURRENCY.decimals,
    min_deposit=10 ** (TEST_CURRENCY.decimals - 2),
    countersignatures=1,
    grace_period=20 * 60,
    slashable_period=40 * 60,
    fee_bps=200,
    bounds=Bounds(
        max_stages=128,
        max_slots=MAX_JOB_SLOTS,
        max_steps=100_000_000,
        max_duration=365 * 24 * 3600,
        max_allowed_workers=256,
        max_price=10 ** (9 + TEST_CURRENCY.decimals),
        max_stake=10 ** (9 + TEST_CURRENCY.decimals),
    ),
)
"""The constants of a test chain's contracts, without any member."""


def market_of(machine: Machine, verifier: Machine | None = None, *, num_workers: int = 4) -> MarketState:
    """Return a network with the default fees and usual prices. Without a `verifier`, it has the workers' GPU."""
    native = ComputeClass(id="0" * 64, name=machine.device, kind="cuda")
    portable = ComputeClass(id="1" * 64, name="portable", kind="portable")
    worker = machine.model_copy(update={"classes": (native, portable)})
    verifier = worker if verifier is None else verifier.model_copy(update={"classes": (portable,)})
    listings = [
        Listing(
            role="worker" if number else "verifier",
            account=to_checksum_address(bytes([1 + number]) * 20),
            machine=listed,
            hourly_price=usual_hourly_price(flops=listed.half_flops),
            has_default_price=True,
            max_stake=MAX_AMOUNT - 1,
        )
        for number, listed in enumerate([verifier] + [worker] * num_workers)
    ]
    gas_price, storage_price = ShareOptions().parse_prices(TEST_CURRENCY)
    return replace(
        TEST_MARKET,
        gas_price=gas_price,
        storage_price=storage_price,
        admitted=(listings[0].account,),
        online=tuple(listings),
    )
