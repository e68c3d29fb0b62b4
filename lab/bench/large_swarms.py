"""Forecast what a swarm of 1.1B, 4B or 8B parameters needs, takes and costs, against equally fast rented H100s.

Nothing is trained. The quote's own functions plan and price each job, on a network with a real currency's default
periods and a default coordinator. Workers have home links. The verifier and three judges have the workers' card, more
RAM and disk, and a gigabit link. The coordinator's link is not limited. The slowest jobs set the longest deadline,
a year. The network does not slash on GPUs.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from lab.bench.swarm_price import (
    GIGABIT,
    HELD_PAY_COLUMNS,
    LONGEST_DEADLINE,
    SEQ_LEN,
    VERIFIER_DISK_BYTES,
    describe_held_pay,
    ideal_seconds,
    make_scaling_request,
)
from lab.harness.tables import print_table
from sentinel_market.estimates.hardware import MAX_BYTES
from sentinel_market.estimates.memory import choose_memory_plan
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.node.estimates.machines import job_workload, memory_plans
from sentinel_market.protocol.costs.storage import (
    checkpoint_bytes,
    plan_storage,
    verifier_disk_bytes,
    worker_disk_bytes,
)
from sentinel_market.protocol.listing import ListedRole, Machine
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.utils.errors import ConfigError
from testbed.estimates import estimate_job, estimate_rent, hourly_rate
from testbed.machines import MACHINES, market_of

REPLICAS: Final = 32
TOKENS: Final = {"1.1B": 22e9, "4B": 80e9, "8B": 160e9}
"""About 20 tokens for each parameter."""
STEP_TOKENS: Final = 32_768
_RTX_4090: Final = MACHINES["24gb"]
SMALLEST_MACHINES: Final = {
    name: _RTX_4090.model_copy(
        update={"gpu_bytes": gpu_gib << 30, "host_bytes": host_gb * 10**9, "disk_bytes": disk_gb * 10**9}
    )
    for name, gpu_gib, host_gb, disk_gb in (("1.1B", 8, 16, 150), ("4B", 12, 32, 150), ("8B", 24, 64, 250))
}
"""They differ from an RTX 4090 only in their memory and disk."""
_H100_RENT: Final = 2.70
"""The assumed price of an hour in a data center, in US dollars."""
_CLASSES: Final[tuple[tuple[str, dict[str, Any]], ...]] = (("native", {}), ("portable", LONGEST_DEADLINE))


def make_large_request(name: str, machine: Machine | None = None, **options: Any) -> JobRequest:
    """Return the request to pretrain a model of `TOKENS` on 32 equal machines, by default RTX 4090s with enough RAM."""
    machine = machine or SMALLEST_MACHINES[name].model_copy(
        update={"gpu_bytes": _RTX_4090.gpu_bytes, "host_bytes": 10**11}
    )
    settings = {"compute_class": None} | (LONGEST_DEADLINE if name == "8B" else {})
    request = make_scaling_request(REPLICAS, name=name, tokens=TOKENS[name], **settings | options)
    members = market_of(machine, num_workers=REPLICAS)
    defaults, [first] = ShareOptions(), members.list_online("verifier")
    server = first.machine.model_copy(update=GIGABIT | {"host_bytes": 128 * 10**9, "disk_bytes": VERIFIER_DISK_BYTES})
    verifiers = [
        first.model_copy(update={"account": "0x" + str(9 - number) * 40, "machine": server})
        for number in range(defaults.countersignatures + 2)
    ]
    market = replace(
        request.market,
        online=(*verifiers, *members.list_online("worker")),
        admitted=tuple(listing.account for listing in verifiers),
        slashing_classes=(),
        countersignatures=defaults.countersignatures,
        test_token=False,
    )
    return replace(request, market=market)


def make_smallest_request(name: str) -> JobRequest:
    """Return the request with 32,768 tokens in a step, on the model's `SMALLEST_MACHINES`."""
    return make_large_request(name, SMALLEST_MACHINES[name], batch_size=STEP_TOKENS // SEQ_LEN)


def resident_seconds(plan: JobPlan) -> float:
    """Return the job's duration if its workers did nothing but steps, on cards that hold the whole model."""
    unlimited = plan.workload.worker.model_copy(update={"gpu_bytes": MAX_BYTES, "host_bytes": MAX_BYTES})
    workers = tuple(worker.model_copy(update={"machine": unlimited}) for worker in plan.workers)
    return ideal_seconds(replace(plan, workload=job_workload(plan.spec, unlimited, unlimited), workers=workers))


def cards_rent(plan: JobPlan) -> float:
    """Return the rent of the workers' cards for the job's duration, in US dollars."""
    return len(plan.workers) * hourly_rate(_RTX_4090) * plan.seconds / 3600


def format_requirements(plans: Mapping[str, JobPlan]) -> str:
    """Return the table of docs/forecasts.md in Markdown, with a column for each plan."""
    columns = [_list_requirements(plan) for plan in plans.values()]
    lines = [f"| Forecast for {REPLICAS} replicas | {' | '.join(plans)} |", "|---" * (1 + len(plans)) + "|"]
    lines += [f"| {label} | {' | '.join(column[label] for column in columns)} |" for label in columns[0]]
    return "\n".join(lines)


def _list_requirements(plan: JobPlan) -> dict[str, str]:
    spec, workload = plan.spec, plan.workload
    training, rounds = spec.training, spec.rounds

    def show(size: float) -> str:
        return f"{size / 1e9:,.0f} GB"

    def host_bytes(role: ListedRole) -> int:
        machine = workload.worker
        plans = memory_plans(spec, machine, role)
        return choose_memory_plan(plans, host_bytes=machine.host_bytes, device_bytes=machine.gpu_bytes).host_bytes

    download = checkpoint_bytes(spec) + spec.checkpoint_rounds * workload.update_bits(training.merged_bits) / 8
    return {
        "Card, for both roles": f"{workload.worker.gpu_bytes >> 30} GB",
        "Worker's free RAM": show(host_bytes("worker")),
        "Worker's disk": show(worker_disk_bytes(spec)),
        "Worker's upload in a round, at 20 Mbit/s": f"{workload.upload_seconds(training.bits) / 60:.0f} min",
        "Newcomer's longest download, at 100 Mbit/s": f"{show(download)}, {8 * download / 1e8 / 60:.0f} min",
        "Verifier's free RAM": show(host_bytes("verifier")),
        "Verifier's disk": show(verifier_disk_bytes(spec)),
        "Verifier's download and merge, at 1 Gbit/s": f"{rounds.record_seconds / 60:.0f} min",
        "Round": f"{rounds.seconds / 60:.0f} min",
    }


def format_comparison() -> str:
    """Return the table of docs/forecasts.md that compares swarms with H100s which scale ideally, at equal speed."""
    lines = [
        f"| Forecast | Class | Time | Swarm | Equally fast H100s | At equal rates | At ${_H100_RENT:.2f} an hour |",
        "|---|---|---|---|---|---|---|",
    ]
    for name in ("4B", "8B"):
        card = MACHINES["80gb"]
        if name == "8B":  # A single replica of 8B needs 100 GB, which several cards would share.
            card = card.model_copy(update={"gpu_bytes": 100 << 30, "host_bytes": 10**12})
        one_card = estimate_rent(make_large_request(name), card)
        for compute_class, deadline in _CLASSES:
            request = make_large_request(name, compute_class=compute_class, **deadline)
            swarm = estimate_job(request, plan_job(request))
            cells = [
                f"{name} on {TOKENS[name] / 1e9:.0f}B tokens",
                compute_class.capitalize(),
                f"{swarm.hours / 24:.0f} days",
                f"${round(swarm.price, -2):,.0f}",
                f"{one_card.hours / swarm.hours:.1f}",
                f"${round(one_card.price, -2):,.0f}",
                f"${round(one_card.hours * _H100_RENT, -2):,.0f}",
            ]
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _describe_job(request: JobRequest, plan: JobPlan) -> list[object]:
    spec, quoted = plan.spec, estimate_job(request, plan)
    return [
        f"{spec.training.batch_size * SEQ_LEN:,} x {spec.rounds.steps}",
        f"{spec.rounds.seconds / 60:.0f} min",
        f"{resident_seconds(plan) / plan.seconds:.2f}",
        f"{plan_storage(spec).total.size / 1e12:.1f}",
        f"{quoted.hours / 24:.1f}",
        f"${quoted.price:,.0f}",
        f"{quoted.price / cards_rent(plan):.2f}",
        *describe_held_pay(request, plan),
    ]


def main() -> None:
    """Print the requirements, the comparison with rented cards, and the swarms' plans, in Markdown."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print(format_requirements({name: plan_job(make_smallest_request(name)) for name in TOKENS}), end="\n\n")
    print(format_comparison(), end="\n\n")

    rows: list[list[object]] = []
    for name in ("4B", "8B"):
        for compute_class, deadline in _CLASSES:
            request = make_large_request(name, compute_class=compute_class, **deadline)
            rows.append([name, compute_class, *_describe_job(request, plan_job(request))])
        default = make_large_request(name)
        rows.append([name, "default", *_describe_job(default, plan_job(default))])
        control = make_large_request(name, compute_class="native", round_seconds=1800, **LONGEST_DEADLINE)
        try:
            rows.append([name, "native, control", *_describe_job(control, plan_job(control))])
        except ConfigError as refusal:
            print(f"{name} is refused with rounds of 30 minutes: {refusal}\n")
    columns = ("tokens x steps in a round", "round", "kept of resident", "storage plan, TB", "days", "price")
    print_table(("model", "class", *columns, "price over the cards' rent", *HELD_PAY_COLUMNS), rows)


if __name__ == "__main__":
    main()
