"""The calculated time and price of a job, and of the alternative: a local run on one rented card."""

from dataclasses import dataclass, fields, replace
from typing import Final
from unittest.mock import patch

from sentinel_market.engine.config.spec import ComputeClass, TrainSpec
from sentinel_market.protocol.costs.rates import usual_hourly_price
from sentinel_market.protocol.listing import Machine
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.record import RunSources
from sentinel_market.train.planning import local
from sentinel_market.train.planning.hyperparameters import choose_optimizer
from sentinel_market.train.planning.plan import PreparedRun, TrainPlan, TrainRequest
from sentinel_market.utils.amounts import TEST_CURRENCY
from testbed.machines import MACHINES

_NATIVE: Final = ComputeClass(id="0" * 64, name="rented", kind="cuda")


@dataclass(frozen=True)
class Estimate:
    """A whole run. One unit of a network's currency counts as one US dollar."""

    hours: float
    price: float


def to_dollars(amount: int) -> float:
    """Convert an amount in base units."""
    return float(amount / 10**TEST_CURRENCY.decimals)


def estimate_job(request: JobRequest, plan: JobPlan) -> Estimate:
    """Return the quote, with the verifier and all fees."""
    terms = plan_terms(plan, request.options, request.market)
    price = total_cost(terms, terms.price, request.market.fee_bps)
    return Estimate(plan.seconds / 3600, to_dollars(price))


def hourly_rate(card: Machine) -> float:
    """Return what a worker with this card asks by default, in US dollars. To compare fairly, it is also the rent."""
    return to_dollars(usual_hourly_price(flops=card.half_flops))


def estimate_rent(request: JobRequest, card: Machine = MACHINES["24gb"]) -> Estimate:
    """Return the plan of a local run on the same model and data, with one replica, native kernels and no verifier."""
    optimizer = choose_optimizer(request.model, request.options)  # Both sides train with the same optimizer.
    values = {item.name: getattr(request.options, item.name) for item in fields(TrainOptions) if item.init}
    options = replace(TrainOptions(**values), optimizer=optimizer, replicas=1, compute_class=None)
    train_request: TrainRequest = request
    run = PreparedRun(request=replace(train_request, options=options), source=RunSources(), data=b"")
    with (
        patch.object(local, "local_devices", return_value=("cuda",)),
        patch.object(local, "_choose_class", return_value=_NATIVE),
        patch.object(local, "measure_hardware", return_value=card),
        patch.object(local, "measure_disk_speed", return_value=card.disk_speed),
        patch.object(local, "complete_plan", _plan_without_data),
    ):
        hours = local.plan_locally(run).seconds / 3600
    return Estimate(hours, hours * hourly_rate(card))


def _plan_without_data(run: PreparedRun, spec: TrainSpec) -> TrainPlan:
    return TrainPlan(**vars(run), spec=spec, answer_bytes=0)
