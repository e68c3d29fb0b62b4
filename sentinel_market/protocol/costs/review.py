"""Compares the prices of a pool's job with the network's, and sets the smallest pledge. Amounts are in base units.

An organizer who is also a worker gains from high prices. So a step's usual time comes neither from the times that the
job file plans, nor from the listings of workers, which anybody can send. It follows from the recipe, at the median
price and speed of the admitted verifiers. All functions are pure, and need no torch.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Final

from sentinel_market.estimates.step_time import Workload
from sentinel_market.protocol.costs import fees
from sentinel_market.protocol.costs.rates import step_price
from sentinel_market.protocol.costs.storage import checkpoint_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Listing, Machine
from sentinel_market.protocol.market import Terms, coordinator_fee
from sentinel_market.protocol.pay_waits import count_periods
from sentinel_market.protocol.pool import MAX_BACKERS, Pool

HIGH_RATIO: Final = 4
"""A price is high if it exceeds the usual price by this factor. That leaves room for slower machines."""
_NEGLIGIBLE_PARTS: Final = 50
"""A price is never called high if the total overpayment is at most the pool's target divided by this number."""
_MIN_STEP_SECONDS: Final = 0.25
_ROUND_SECONDS: Final = 10
"""The wait for the record of a tiny model."""
_EXCHANGE_SECONDS_PER_PARAMETER: Final = 3.5e-7
"""The time to upload 4 bits at 20 Mbit/s, to merge them, and to download and apply the merged update."""
_RECEIVING_SECONDS_PER_PARAMETER: Final = 6e-9
"""Each replica adds this to a round: a verifier downloads 4 bits at 1 Gbit/s, and adds them to the mean."""
_SHORT_RUN_ROUNDS: Final = 20
"""However little it computes, a job has about this many rounds by default."""
_START_STEPS: Final = 10
"""A verifier's first evaluation and its qualifying steps count as this many steps."""
_DOWNLOAD_SECONDS: Final = 10 * 86_400
"""Downloading a byte is priced like storing it for this long."""


@dataclass(frozen=True, kw_only=True)
class PriceComparison:
    """One part of a job's budget, over all steps.

    Attributes:
        offered: What the job pays at most.
        usual: What the network's prices come to.
        is_refundable: Whether the unspent part returns. Otherwise all is paid when the verifier accepts the job.
    """

    name: str
    offered: int
    usual: int
    is_high: bool
    is_refundable: bool


def pool_needs_judges(spec: JobSpec) -> bool:
    """Return whether a pool's job can record false steps. Their pay returns to the backers only by a slash."""
    return not spec.audits_every_step


def compare_prices(
    pool: Pool, spec: JobSpec, listings: Sequence[Listing], *, gas_price: int, storage_price: int
) -> list[PriceComparison]:
    """Compare each price and fee of a pool's job with the network's. The list is empty if no verifier is online.

    The coordinator's percentage is left out, because the contract sets it for all jobs alike.
    """
    usual_prices = [
        _list_usual_prices(spec, pool.terms, listing, gas_price) for listing in listings if listing.role == "verifier"
    ]
    if not usual_prices:
        return []
    worker_price, verifier_price, start_fee = map(median_low, zip(*usual_prices, strict=True))
    terms = pool.terms
    storage_fee = fees.storage_fee(spec, terms.deadline, storage_price)

    def compare(name: str, offered: int, usual: int, count: int, *, is_refundable: bool) -> PriceComparison:
        overpayment = (offered - usual) * count
        is_high = offered > HIGH_RATIO * usual and overpayment * _NEGLIGIBLE_PARTS > pool.target
        return PriceComparison(
            name=name, offered=offered * count, usual=usual * count, is_high=is_high, is_refundable=is_refundable
        )

    return [
        compare("workers", terms.price, worker_price, terms.steps * terms.stages, is_refundable=True),
        compare("verifier", terms.verifier_price, verifier_price, terms.steps, is_refundable=True),
        compare("start fee", terms.start_fee, start_fee, 1, is_refundable=False),
        compare("storage fee", terms.storage_fee, storage_fee, 1, is_refundable=True),
    ]


def _list_usual_prices(spec: JobSpec, terms: Terms, listing: Listing, gas_price: int) -> tuple[int, int, int]:
    """Return a worker's price of a step, a verifier's, and the start fee, at the speed and price of a listing."""
    # A mixed job pays its workers for the faster class, and its verifier for the slower one.
    class_seconds = [_compute_seconds(in_class, listing.machine) for in_class in spec.by_class]
    waiting = _waiting_seconds(spec, min(class_seconds))
    seconds = class_seconds[-1]
    hourly_price = listing.hourly_price
    replayed_share = min(1.0, count_periods(spec, terms.replicas) * spec.usual_update_steps / spec.training.steps)
    busy_seconds = seconds * terms.stages * (1.0 if spec.audits_every_step else replayed_share)
    busy_seconds += waiting / spec.min_replicas / 2  # A verifier merges for only a part of the wait.
    start_seconds = _START_STEPS * seconds * terms.stages
    return (
        step_price(hourly_price, min(class_seconds) + waiting),
        fees.min_verifier_price(spec, gas_price, hourly_price=hourly_price, busy_seconds=busy_seconds),
        fees.min_start_fee(spec, gas_price, hourly_price=hourly_price, start_seconds=start_seconds),
    )


def _waiting_seconds(spec: JobSpec, compute_seconds: float) -> float:
    """Return a step's share of the time in which a worker waits for transfers and records.

    An organizer could multiply the waits with needlessly short rounds. So beyond the rounds of a short run, they count
    for no more than the computation.
    """
    training = spec.training
    replicas = spec.parallelism.replicas
    num_trained = spec.model.trained_in_stage(spec.parallelism.stages)
    parameter_seconds = _EXCHANGE_SECONDS_PER_PARAMETER + replicas * _RECEIVING_SECONDS_PER_PARAMETER
    update_wait = _ROUND_SECONDS + num_trained * parameter_seconds
    limit = max(compute_seconds, _SHORT_RUN_ROUNDS * replicas * update_wait / training.steps)
    return min(update_wait / training.local_steps, limit)


def _compute_seconds(spec: JobSpec, machine: Machine) -> float:
    """Return how long a machine computes a step of one stage with its optimizer, in a job of one class."""
    training, seq_len = spec.training, spec.model.seq_len
    workload = Workload(
        model=spec.model,
        parallelism=spec.parallelism,
        mean_length=min(spec.data.mean_length or seq_len, seq_len),
        hardware=machine,
        precision=training.precision,
        microbatch_size=training.batch_size,
        local_steps=training.local_steps,
        inner_optimizer=training.optimizer,
        portable=spec.compute_class.is_portable and machine.portable_flops > 0,
    )
    return max(_MIN_STEP_SECONDS, workload.compute_seconds(training.batch_size) + workload.inner_seconds())


def choose_min_pledge(spec: JobSpec, terms: Terms, *, target: int, fee_bps: int, storage_price: int) -> int:
    """Return the smallest pledge that earns the coordinator the cost of one download of the model and the data.

    The shards of a large corpus are left out. Few backers read them all, and their price would shut out the others.
    """
    num_bytes = spec.data.size + spec.tokenizer_bytes + checkpoint_bytes(spec)
    download_cost = fees.storage_cost(num_bytes * _DOWNLOAD_SECONDS, storage_price)
    income = terms.storage_fee + coordinator_fee(terms.price * terms.steps * terms.stages, fee_bps)
    paying_pledge = fees.divide_up(download_cost * target, max(1, income))
    return min(target, max(paying_pledge, fees.divide_up(target, MAX_BACKERS)))


def list_price_warnings(prices: Sequence[PriceComparison]) -> list[str]:
    """Return what the command and the page say of these prices before a pledge."""
    if not prices:
        return ["No verifier is online, so the prices cannot be compared with the network's."]
    return [
        f"The budget for the {price.name} is over {HIGH_RATIO} times the network's price. "
        "The job either pays mostly for waiting, or overpays machines that may be the organizer's."
        for price in prices
        if price.is_high
    ]
