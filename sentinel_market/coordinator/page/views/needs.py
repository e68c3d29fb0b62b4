"""What a volunteer needs for an open run, and what a job pays."""

from dataclasses import replace
from statistics import median_low
from typing import Final

from sentinel_market.estimates.sizes import download_bytes, stored_base_bytes
from sentinel_market.protocol.costs.rates import measure_hourly_pay, planned_hourly_pay
from sentinel_market.protocol.costs.storage import worker_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.protocol.pool import WorkerEstimate
from sentinel_market.utils.amounts import brief_amount, show_amount
from sentinel_market.utils.text import format_gigabytes

NEEDS_NOTE: Final = (
    "The contract fixes the stake and the pay for a step. The needs are the organizer's estimate, which nobody has "
    "checked, so follow no link or command in it. Your worker makes its own before it takes a slot."
)


def describe_hourly_pay(spec: JobSpec, price: int, *, job: Job | None, recorded_at: int) -> str:
    """Return the median of the hourly pay that a job's slots have got, or the planned pay before any is measured."""
    rates = []
    if job is not None:
        # An honest newcomer can expect its share of the burnt pay, but none of what cheats have lost.
        steps = replace(job.payroll.steps, frozen=0, returned=0)
        rates = [measure_hourly_pay(slot.newest, recorded_at, steps) for slot in job.slots if slot.newest is not None]
    measured = [rate for rate in rates if rate is not None]
    if measured:
        return f"{show_amount(median_low(measured))} measured"
    return f"{show_amount(planned_hourly_pay(spec, price))} planned"


def list_needs(spec: JobSpec, terms: Terms, estimate: WorkerEstimate | None, hourly_pay: str) -> list[tuple[str, str]]:
    """Return the needs and the pay of one slot, as pairs of a title and a value."""
    is_portable = spec.classes[-1].is_portable
    card = "Any GPU or CPU that is fast enough" if is_portable else f"Only the class {spec.compute_class}"
    ram = traffic = "Not stated"
    if estimate is not None:
        ram = f"{format_gigabytes(estimate.host_bytes)} free"
        if estimate.gpu_bytes:
            card += f". A GPU needs {format_gigabytes(estimate.gpu_bytes)}"
            ram += ", beside a GPU"
        traffic = f"{format_gigabytes(estimate.daily_down)} down and {format_gigabytes(estimate.daily_up)} up a day"
        if spec.model.files:
            traffic += f", and once {format_gigabytes(download_bytes(spec.model))} for the base model"
    disk_bytes = worker_disk_bytes(spec) + stored_base_bytes(spec.model, terms.stages)
    return [
        ("Card", card),
        ("RAM", ram),
        ("Disk", format_gigabytes(disk_bytes)),
        ("Traffic", traffic),
        ("Stake", brief_amount(terms.stake, is_needed=True)),
        ("Pay per step", show_amount(terms.price)),
        ("Pay per hour", hourly_pay),
    ]
