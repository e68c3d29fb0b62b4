"""Calculate the time and price of pretraining with swarms of RTX 4090s. Nothing is trained.

The first two jobs have the shapes of the SENTINEL paper's, on gigabit links. The quote's own functions plan and price
them, on a network with a real currency's default periods and a default coordinator.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import Any, Final

from lab.bench.price_table import llama_config, market_of
from lab.harness.machines import MACHINES
from lab.harness.tables import print_table
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.node.estimates.machines import memory_plans
from sentinel_market.protocol.costs.storage import verifier_disk_bytes
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.train.config.spec import DataSection, ModelSection, shard_rows
from sentinel_market.train.models.architecture import with_architecture
from sentinel_market.train.planning.plan import DataShape
from sentinel_market.utils.amounts import TEST_CURRENCY

SEQ_LEN: Final = 1024
CONFIGS: Final = {
    "0.6B": llama_config(1024, 5632, layers=16, heads=16),
    "4B": llama_config(3072, 13_312, layers=22, heads=24),
}
GIGABIT: Final = {"uplink": 10**9, "max_downlink": 10**9, "round_trip_ms": 20}
_SEQUENCES: Final = 5000 * 16 * 32
_PAPER: Final = {"replicas": 16, "batch_size": 32}


def make_swarm_request(name: str, *, link: dict[str, int], verifier_gb: int, **options: Any) -> JobRequest:
    """Return the request for one pass over 2.6 billion tokens from random weights, with two verifiers online.

    Args:
        link: The changes to the home link of `MACHINES`, for workers and verifiers.
        verifier_gb: A verifier's main memory. It has four times as much disk, and the workers' GPU.
    """
    worker = MACHINES["24gb"].model_copy(update=link)
    verifier = worker.model_copy(update={"host_bytes": verifier_gb * 10**9, "disk_bytes": 4 * verifier_gb * 10**9})
    rules = market_of(worker, num_workers=176)
    first, defaults = rules.list_online("verifier")[0], ShareOptions()
    first = first.model_copy(update={"machine": verifier.model_copy(update={"classes": first.machine.classes})})
    verifiers = first, first.model_copy(update={"account": "0x" + "9" * 40})
    settings: dict[str, Any] = {"epochs": 1, "compute_class": "native", **options}
    return JobRequest(
        model=with_architecture(ModelSection(name=name, method="full", seq_len=SEQ_LEN), CONFIGS[name]),
        data=DataSection(digest="0" * 64, size=10**8, shards=_SEQUENCES // shard_rows(SEQ_LEN)),
        shape=DataShape(sequences=_SEQUENCES, examples=_SEQUENCES, mean_length=SEQ_LEN, held_out_sequences=64),
        options=Options(**settings),
        rules=replace(
            rules,
            online=(*verifiers, *rules.list_online("worker")),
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


def _describe(request: JobRequest) -> list[str]:
    plan = plan_job(request)
    spec, workload = plan.spec, plan.workload
    training, shape = spec.training, spec.parallelism
    terms = plan_terms(plan, request.options, request.rules)
    memory = memory_plans(spec, workload.verifier, "verifier")[0]
    return [
        spec.model.name,
        f"{shape.stages} x {shape.replicas}",
        f"{workload.worker.uplink // 10**6:,}",
        f"{training.batch_size} x {training.local_steps}",
        f"{training.bits}, {training.activation_bits or '-'}",
        f"{training.local_steps * workload.step_seconds(training.batch_size, training.bits):,.0f}",
        f"{spec.rounds.record_seconds:,}",
        str(spec.verification.num_audits),
        f"{memory.host_bytes / 1e9:.0f}, {memory.device_bytes / 1e9:.0f}, {verifier_disk_bytes(spec) / 1e9:.0f}",
        f"{workload.computing_share(spec):.1%}",
        f"{plan.seconds / 86_400:.1f}",
        f"{total_cost(terms, terms.opening_price, request.rules.fee_bps) // 10**TEST_CURRENCY.decimals:,}",
    ]


def main() -> None:
    """Print the table in Markdown."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    requests = [
        *map(make_paper_request, CONFIGS),
        make_swarm_request("0.6B", link=GIGABIT, verifier_gb=64, replicas=16),
        make_swarm_request("0.6B", link={}, verifier_gb=64, replicas=4),
    ]
    shape = ("model", "stages x replicas", "uplink, Mbit/s", "batch x local steps", "bits of updates, activations")
    times = ("update, s", "record, s", "draws per slot", "verifier's memory, GPU, disk in GB")
    print_table((*shape, *times, "computing", "days", "price"), list(map(_describe, requests)))


if __name__ == "__main__":
    main()
