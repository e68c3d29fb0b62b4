"""Calculate the time and price of swarms against equally fast rented RTX 4090s, and check them by a simulation.

Nothing is trained. The quote's own functions plan and price each job, on a network with a real currency's default
periods and a default coordinator. The simulation takes the quote's times of single steps, transfers and merges, and
plays out the rounds, the replicas' shares, the pay periods and the verifier's queue. The coordinator's link has no
limit.
"""

from __future__ import annotations

import argparse
import heapq
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from lab.bench.price_table import llama_config, make_job_request
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import DataSection, ModelSection, shard_rows
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.node.estimates.machines import memory_plans
from sentinel_market.node.estimates.swarm import SwarmWorkload
from sentinel_market.protocol.costs.rates import usual_hourly_price
from sentinel_market.protocol.costs.storage import verifier_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.pay_waits import SLOTS_PER_DEVICE, pay_wait_seconds, settling_seconds
from sentinel_market.protocol.settlement import MAX_PERIOD_SECONDS
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.listings import on_worker
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.train.planning.plan import DataShape
from sentinel_market.utils.amounts import TEST_CURRENCY
from sentinel_market.utils.errors import ConfigError
from testbed.estimates import estimate_job, estimate_rent
from testbed.machines import MACHINES, market_of

SEQ_LEN: Final = 1024
CONFIGS: Final = {
    "0.6B": llama_config(1024, 5632, layers=16, heads=16),
    "0.1B": llama_config(768, 2048, layers=12, heads=12, num_key_value_heads=4, vocab_size=32_000),
    "1.1B": llama_config(2048, 5632, layers=22, heads=32, num_key_value_heads=4, vocab_size=32_000),
    "4B": llama_config(3072, 13_312, layers=22, heads=24),
    "8B": llama_config(4096, 14_336, layers=32, heads=32),
}
GIGABIT: Final = {"uplink": 10**9, "max_downlink": 10**9, "round_trip_ms": 20}
LONGEST_DEADLINE: Final[dict[str, Any]] = {"deadline_hours": 365 * 24}
"""The option of a job that could not end within a year if only an eighth of its workers came."""
VERIFIER_DISK_BYTES: Final = 24 * 10**12
HELD_PAY_COLUMNS: Final = (
    "stake",
    "wait for pay and settling, one card",
    "the same with a card for eight slots",
    "verifier's disk",
)
_SHARD_BYTES: Final = 141_000
"""A shard of text whose token ids have 17 bits."""
_SEQUENCES: Final = 5000 * 16 * 32
_PAPER: Final = {"replicas": 16, "batch_size": 32, "local_steps": 1}


def make_swarm_request(name: str, *, link: dict[str, int], verifier_gb: int, **options: Any) -> JobRequest:
    """Return the request for one pass over 2.6 billion tokens from random weights, with a verifier and a judge.

    Args:
        link: The changes to the home link of `MACHINES`, for workers and verifiers.
        verifier_gb: A verifier's main memory. It has a large disk, and the workers' GPU.
    """
    worker = MACHINES["24gb"].model_copy(update=link)
    verifier = worker.model_copy(update={"host_bytes": verifier_gb * 10**9, "disk_bytes": VERIFIER_DISK_BYTES})
    market = market_of(worker, num_workers=176)
    first, defaults = market.list_online("verifier")[0], ShareOptions()
    first = first.model_copy(update={"machine": verifier.model_copy(update={"classes": first.machine.classes})})
    verifiers = first, first.model_copy(update={"account": "0x" + "9" * 40})
    settings: dict[str, Any] = {"epochs": 1, "compute_class": "native", **options}
    return JobRequest(
        model=with_architecture(ModelSection(name=name, method="full", seq_len=SEQ_LEN), CONFIGS[name]),
        data=DataSection(
            digest="0" * 64, size=10**8, shards=_SEQUENCES // shard_rows(SEQ_LEN), shard_bytes=_SHARD_BYTES
        ),
        shape=DataShape(sequences=_SEQUENCES, examples=_SEQUENCES, mean_length=SEQ_LEN, validation_sequences=64),
        options=Options(**settings),
        market=replace(
            market,
            online=(*verifiers, *market.list_online("worker")),
            admitted=tuple(listing.account for listing in verifiers),
            slashing_classes=(first.machine.classes[0].id,),
            grace_period=60 * defaults.grace_minutes,
            slashable_period=60 * defaults.slashable_minutes,
            chain_seconds=12.0,
        ),
    )


def make_paper_request(name: str) -> JobRequest:
    """Return the paper's job of `0.6B` or `4B`: 5,000 synchronous rounds of 16 replicas with 32 sequences each."""
    stages, verifier_gb = {"0.6B": (8, 32), "4B": (11, 128)}[name]
    return make_swarm_request(name, link=GIGABIT, verifier_gb=verifier_gb, stages=stages, **_PAPER)


def spread_paces(replicas: int) -> list[float]:
    """Return speeds that are spread evenly from that of an RTX 4090 to a quarter of it."""
    return [1 - 0.75 * index / max(1, replicas - 1) for index in range(replicas)]


def make_scaling_request(
    replicas: int, paces: Sequence[float] = (), *, tokens: float = 0, name: str = "1.1B", **options: Any
) -> JobRequest:
    """Return the request to pretrain on home links, with a verifier and a judge on gigabit links.

    Args:
        paces: The speeds of the listed workers, by default `spread_paces`. They ask for the default price.
        tokens: By default 10 billion, and 100 billion for more than 16 replicas.
    """
    request = make_swarm_request(name, link=GIGABIT, verifier_gb=128, replicas=replicas, **options)
    listed = zip(request.market.list_online("worker"), paces or spread_paces(replicas), strict=False)
    online = (*request.market.list_online("verifier"), *(_at_home(worker, pace) for worker, pace in listed))
    sequences = int(tokens or (10**11 if replicas > 16 else 10**10)) // SEQ_LEN
    return replace(
        request,
        data=replace(request.data, shards=sequences // shard_rows(SEQ_LEN)),
        shape=replace(request.shape, sequences=sequences, examples=sequences),
        market=replace(request.market, online=online),
    )


def _at_home(worker: Listing, pace: float) -> Listing:
    card = MACHINES["24gb"]
    speeds = {name: int(pace * getattr(card, name)) for name in ("fp32_flops", "half_flops", "portable_flops")}
    machine = card.model_copy(update={"classes": worker.machine.classes, **speeds})
    return worker.model_copy(update={"machine": machine, "hourly_price": usual_hourly_price(flops=machine.half_flops)})


def make_crowd_request(replicas: int, **options: Any) -> JobRequest:
    """Return `make_scaling_request` with the default class, for cards that share only the portable one."""
    request = make_scaling_request(replicas, compute_class=None, **options)
    _, portable = request.market.online[0].machine.classes
    online = tuple(
        listing.model_copy(update={"machine": listing.machine.model_copy(update={"classes": (portable,)})})
        for listing in request.market.online
    )
    return replace(request, market=replace(request.market, online=online, slashing_classes=(portable.id,)))


def make_mixed_request(replicas: int = 16, num_native: int = 5, **options: Any) -> JobRequest:
    """Return `make_scaling_request` for unequal cards. The fastest are the verifier's model, and share its class.

    The others have the remaining speeds of `spread_paces`, and each has a native class of its own.
    """
    paces = [1.0] * num_native + spread_paces(replicas)[num_native:]
    request = make_scaling_request(replicas, paces, **{"compute_class": None} | options)
    market = request.market
    native, portable = market.online[0].machine.classes
    online = list(market.online)
    for index in range(len(online) - replicas + num_native, len(online)):
        machine = online[index].machine.model_copy(update={"classes": (replace(native, id=f"{index:064x}"), portable)})
        online[index] = online[index].model_copy(update={"machine": machine})
    return replace(request, market=replace(market, online=tuple(online), slashing_classes=(native.id, portable.id)))


def with_cpu_verifiers(request: JobRequest) -> JobRequest:
    """Return the request with verifiers that have no GPU. Their memory, disks and links stay the same."""
    server = MACHINES["cpu server"].model_dump(
        include={"device", "gpu_bytes", "fp32_flops", "half_flops", "portable_flops"}
    )
    verifiers = []
    for listing in request.market.list_online("verifier"):
        machine = listing.machine.model_copy(update=server)
        verifiers.append(listing.model_copy(update={"machine": machine}))
    online = (*verifiers, *request.market.list_online("worker"))
    return replace(request, market=replace(request.market, online=online))


def make_lora_request(replicas: int, tokens: float) -> JobRequest:
    """Return the request to fine-tune Llama 3.1 8B with LoRA, on the machines of `make_crowd_request`."""
    request = make_job_request("Llama-3.1-8B", replicas=replicas)
    sequences = int(tokens) // request.model.seq_len
    shape = replace(request.shape, sequences=sequences, examples=sequences)
    return replace(request, shape=shape, market=make_crowd_request(replicas).market)


def ideal_seconds(plan: JobPlan) -> float:
    """Return the job's duration if its workers did nothing but steps. Over a real duration, it is the kept share."""
    workload, training = plan.workload, plan.spec.training
    cards = [on_worker(workload, worker, plan.spec.compute_class) for worker in plan.workers]
    seconds = [card.compute_seconds(training.batch_size) + card.inner_seconds(card.worker) for card in cards]
    return training.steps * plan.spec.parallelism.stages / sum(1 / step for step in seconds)


@dataclass(frozen=True)
class Simulation:
    """A simulated job.

    Attributes:
        verifier_seconds: The time in which the verifier replays, checks and merges updates.
        settling_seconds: The time from the job's end to its last settlement.
        pay_wait_seconds: The longest time from the start of a pay period's first update to its settlement.
    """

    seconds: float
    num_rounds: int
    num_replays: int
    verifier_seconds: float
    settling_seconds: float
    pay_wait_seconds: float


@dataclass
class _Period:
    """The open pay period of a replica's accounts.

    Attributes:
        started_at, opened_at: The times at which its first update was begun, and was recorded.
    """

    started_at: float
    opened_at: float
    replay_seconds: float
    steps: int = 0


class _Auditor:
    """The verifier's devices, which replay the due pay periods in the order of their age.

    Their `clock` stands still during merges, in which the verifier replays nothing. `now` includes the merges.
    """

    def __init__(self, spec: JobSpec, num_devices: int) -> None:
        self.periods: dict[int, _Period] = {}  # The key is the replica, and the oldest period comes first.
        self.free_at = [0.0] * num_devices
        self.busy_seconds = 0.0
        self.pay_waits: list[float] = []
        self._slot_steps = math.ceil(spec.training.steps / spec.parallelism.replicas)
        self._num_audits = spec.verification.num_audits

    def replay(self, *, clock: float, now: float, until: float) -> None:
        """Start replays from a record at `clock` until the next record. After the last record, `until` is infinite."""
        for replica, period in list(self.periods.items()):
            is_long = period.steps * self._num_audits >= self._slot_steps
            is_due = is_long or now - period.opened_at >= MAX_PERIOD_SECONDS or until == math.inf
            start = max(clock, self.free_at[0])
            if is_due and start < until:
                del self.periods[replica]
                end = start + period.replay_seconds
                heapq.heapreplace(self.free_at, end)
                self.busy_seconds += period.replay_seconds
                self.pay_waits.append(now - period.started_at + end - clock)


def simulate(plan: JobPlan) -> Simulation:
    """Play out a swarm with the plan's workers, who keep their slots.

    Flags, evaluations and checkpoint uploads are left out.
    """
    spec, workload = plan.spec, plan.workload
    assert isinstance(workload, SwarmWorkload)
    training, shape = spec.training, spec.parallelism
    size, bits = training.batch_size, training.bits
    cards = []
    for worker in plan.workers[:: shape.stages]:
        local_steps = worker.machine.choose_class(spec).training.local_steps
        cards.append(replace(on_worker(workload, worker, spec.compute_class), local_steps=local_steps))
    cards.sort(key=lambda card: card.step_seconds(size, bits))
    fitting = [card.count_update_steps(training, spec.rounds.seconds) for card in cards]
    merging, replaying = workload.merge_seconds(len(cards)), [card.audit_seconds(size) for card in cards]
    recording = replace(workload, parallelism=replace(shape, replicas=len(cards))).record_seconds(size, bits)
    checking = merging + len(cards) * workload.check_seconds(size, bits)
    shares = [len(spec.remaining_batches(replica, 0)) for replica in range(shape.replicas)]

    auditor = _Auditor(spec, workload.verifier.num_devices)
    clock = now = 0.0
    num_rounds = 0
    while any(shares):
        shares.sort(reverse=True)  # The fastest worker gets the replica that is furthest behind.
        steps = list(map(min, fitting, shares))
        is_complete = all(done == min(training.local_steps, rest) for done, rest in zip(steps, shares, strict=False))
        complete_after = cards[-1].update_seconds(size, bits, max(steps)) if is_complete else math.inf
        round_seconds = min(spec.rounds.seconds, complete_after) + recording
        auditor.replay(clock=clock, now=now, until=clock + round_seconds - merging)
        started_at = now
        clock += round_seconds - merging
        now += round_seconds
        num_rounds += 1

        for replica, done in enumerate(steps):
            shares[replica] -= done
            if done:
                new_period = _Period(started_at, now, shape.stages * done * replaying[replica])
                auditor.periods.setdefault(replica, new_period).steps += done
    auditor.replay(clock=clock, now=now, until=math.inf)
    return Simulation(
        seconds=now,
        num_rounds=num_rounds,
        num_replays=len(auditor.pay_waits),
        verifier_seconds=auditor.busy_seconds + num_rounds * checking,
        settling_seconds=max(auditor.free_at) - clock,
        pay_wait_seconds=max(auditor.pay_waits),
    )


def describe_held_pay(request: JobRequest, plan: JobPlan) -> list[str]:
    """Return the cells of `HELD_PAY_COLUMNS`."""
    spec = plan.spec
    stake = plan_terms(plan, request.options, request.market).stake
    waits = [
        f"{pay_wait_seconds(spec, num_devices) / 3600:,.1f} h, {settling_seconds(spec, num_devices) / 3600:,.1f} h"
        for num_devices in (1, math.ceil(spec.num_slots / SLOTS_PER_DEVICE))
    ]
    return [
        f"${stake / 10**TEST_CURRENCY.decimals:,.2f}",
        *waits,
        f"{verifier_disk_bytes(spec) / 1e9:,.0f} GB",
    ]


def _describe_plan(plan: JobPlan) -> list[str]:
    spec, ideal = plan.spec, ideal_seconds(plan)
    memory = memory_plans(spec, plan.workload.verifier, "verifier")[0]
    simulated = simulate(plan)
    return [
        " and ".join(compute_class.kind for compute_class in spec.classes),
        f"{len(plan.workers)} in {spec.parallelism.stages}",
        f"{spec.training.batch_size} x {spec.training.local_steps}",
        f"{memory.host_bytes / 1e9:.0f} GB",
        f"{ideal / plan.seconds:.2f}",
        f"{ideal / simulated.seconds:.2f}",
        f"{simulated.pay_wait_seconds / 3600:,.1f} h",
    ]


def _list_jobs() -> Iterator[tuple[str, JobRequest]]:
    for replicas in (4, 16, 64):
        yield f"1.1B, 10B tokens, {replicas} unequal cards", make_crowd_request(replicas, tokens=1e10)
    for replicas in (16, 64):
        yield f"1.1B, 10B tokens, {replicas} RTX 4090s", make_scaling_request(replicas, [1.0] * replicas, tokens=1e10)
    yield "The same 16, open to all cards", make_scaling_request(16, [1.0] * 16, tokens=1e10, compute_class=None)
    yield "1.1B, 100B tokens, 64 unequal cards", make_crowd_request(64, tokens=1e11)
    yield "The same, of which 20 are RTX 4090s in a native class", make_mixed_request(64, 20, tokens=1e11)
    for billions in (10, 20, 100):
        crowd = f"16 unequal cards with 5 RTX 4090s, 1.1B, {billions}B tokens"
        request = partial(make_mixed_request, tokens=billions * 1e9, **(LONGEST_DEADLINE if billions == 100 else {}))
        yield crowd, request()
        yield f"{crowd}, all portable", request(compute_class="portable")
    for cards, paces in (("unequal cards", spread_paces(16)), ("RTX 4090s", [1.0] * 16)):
        portable = make_crowd_request(16, paces=paces, **LONGEST_DEADLINE)
        yield f"1.1B, 10B tokens, 16 {cards}, portable, a verifier with a GPU", portable
        yield "The same with a CPU server as the verifier", with_cpu_verifiers(portable)
    yield "LoRA of 8B, 80M tokens, 16 unequal cards", make_lora_request(16, 8e7)


def main() -> None:
    """Print the table in Markdown."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    rows = []
    for name, request in _list_jobs():
        try:
            plan = plan_job(request)
        except ConfigError as refusal:
            print(f"{name} is refused: {refusal}")
            continue
        quoted, rented = estimate_job(request, plan), estimate_rent(request)
        comparison = [
            f"{rented.hours / quoted.hours:.1f}",
            f"${rented.price:,.2f}",
            f"{quoted.price / rented.price:.1f}",
        ]
        rows.append([name, *_describe_plan(plan), *describe_held_pay(request, plan), quoted, *comparison])
    columns = ("class", "workers in stages", "batch x local steps", "verifier's memory")
    checks = ("kept, quoted", "kept, simulated", "longest simulated wait")
    prices = ("quote", "equally fast rented cards", "their rent", "price ratio")
    print_table(("job", *columns, *checks, *HELD_PAY_COLUMNS, *prices), rows)


if __name__ == "__main__":
    main()
