"""Measure the coordinator's load from training and idle parties, and a worker's overhead in a large job.

The coordinator runs with TLS on the PostgreSQL and the S3 of SENTINEL_DATABASE and SENTINEL_BLOBS. The parties are
those of `lab.bench.simulation`, and each tensor has 64 KiB.
"""

from __future__ import annotations

import contextlib
import logging
import os
import resource
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import click

from lab.bench.simulation import Load, SimulatedJob, SimulatedParty, Simulation, stay_online
from sentinel_market.network.manifest import Network
from sentinel_market.protocol.listing import LISTING_SECONDS, ListedRole

STAGES = 11


def run_together(tasks: Iterable[Callable[[], None]]) -> None:
    """Run each task in its own thread, and wait for all."""
    with ThreadPoolExecutor(1024) as threads:
        for future in [threads.submit(task) for task in tasks]:
            future.result()


def join_job(
    stack: contextlib.ExitStack, simulation: Simulation, job: SimulatedJob, *, networks: tuple[Network, Network]
) -> list[SimulatedParty]:
    """Return the job's verifier, which uses the first network, and then its workers, which use the second."""
    parties = [SimulatedParty(stack, simulation.connect(networks[0], job.verifier), job, None)]
    for worker, key in job.workers.items():
        parties.append(SimulatedParty(stack, simulation.connect(networks[1], key), job, worker))
    return parties


def describe_counts(counts: Counter[str], divisor: float) -> str:
    """Return a total and its parts, each divided by a number."""
    parts = ", ".join(f"{count / divisor:.1f} {route}" for route, count in counts.most_common())
    return f"{counts.total() / divisor:.1f} ({parts})"


def describe_cpu(load: Load, num_updates: int) -> str:
    """Return the CPU time of the coordinator and of the database for each update."""
    coordinator, database = (1000 * seconds / num_updates for seconds in (load.cpu_seconds, load.database_seconds))
    return f"{coordinator:.1f} ms of CPU for an update, and {database:.1f} ms in PostgreSQL"


@click.group(help=__doc__)
@click.pass_context
def main(context: click.Context) -> None:
    """Start the chain."""
    if missing := [name for name in ("SENTINEL_DATABASE", "SENTINEL_BLOBS") if name not in os.environ]:
        raise click.UsageError(f"set {' and '.join(missing)}")
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    storage = {name: os.environ[name] for name in ("SENTINEL_DATABASE", "SENTINEL_BLOBS")}
    context.obj = Simulation(context.with_resource(contextlib.ExitStack()), storage)


@main.command()
@click.option("--jobs", default=10, help="Each has four workers and a verifier of its own.")
@click.option("--steps", default=20, type=click.IntRange(1, 100), help="The steps of each worker in the round.")
@click.option("--pace", default=10.0, help="The seconds of a step.")
@click.pass_obj
def updates(simulation: Simulation, *, jobs: int, steps: int, pace: float) -> None:
    """Measure a whole round: the updates, all polls, the vote with its checkpoint, the record, and the deletions."""
    network = simulation.start_coordinator()
    posted = [simulation.post_job(network, stages=1, replicas=4, round_steps=steps) for _ in range(jobs)]
    with contextlib.ExitStack() as stack:
        teams = [join_job(stack, simulation, job, networks=(network, network)) for job in posted]
        time.sleep(2)
        start = simulation.read_load(network)
        tasks: list[Callable[[], None]] = []
        for index, (verifier, *workers) in enumerate(teams):
            tasks.append(verifier.download_updates)
            for slot, worker in enumerate(workers):
                offset = (slot * jobs + index) / (4 * jobs)  # The starts are spread over one step.
                tasks.append(partial(worker.train, [start.seconds + (step + offset) * pace for step in range(steps)]))
        run_together(tasks)
        num_updates = 4 * jobs * steps
        print(f"Before the votes: {describe_cpu(simulation.read_load(network) - start, num_updates)}.", flush=True)
        run_together(team[0].end_round for team in teams)
        run_together(party.await_record for team in teams for party in team)
        simulation.await_deletions([job.id for job in posted])
        load = simulation.read_load(network) - start
    print(f"{4 * jobs} workers, {num_updates} updates in {load.seconds:.0f} s: {describe_cpu(load, num_updates)}.")
    print(f"Requests for an update: {describe_counts(load.requests, num_updates)}.", flush=True)


@main.command()
@click.argument("counts", nargs=-1, type=click.IntRange(2, 46), required=True)
@click.option("--seconds", default=60.0, help="The time of the step, in which the workers also poll.")
@click.pass_obj
def replicas(simulation: Simulation, counts: tuple[int, ...], seconds: float) -> None:
    """Measure one step and one record of a job with 11 stages, for each of these numbers of replicas.

    The verifier has a coordinator of its own on the same storage, so that only the workers' requests are counted.
    """
    verifier_network, network = simulation.start_coordinator(), simulation.start_coordinator()
    for count in counts:
        job = simulation.post_job(network, stages=STAGES, replicas=count, round_steps=1)
        with contextlib.ExitStack() as stack:
            verifier, *workers = join_job(stack, simulation, job, networks=(verifier_network, network))
            time.sleep(4)
            start = simulation.read_load(network)
            run_together([verifier.download_updates, *(partial(worker.train, [0]) for worker in workers)])
            time.sleep(max(0, start.seconds + seconds - time.monotonic()))
            trained = simulation.read_load(network)
            verifier.end_round()
            run_together(worker.await_record for worker in workers)
            for name, load in (("step", trained - start), ("record", simulation.read_load(network) - trained)):
                print(
                    f"{count} replicas, the {name} ({load.seconds:.0f} s), for each of {len(workers)} workers: "
                    f"requests {describe_counts(load.requests, len(workers))}; "
                    f"kB {describe_counts(load.traffic, 1000 * len(workers))}.",
                    flush=True,
                )
        for worker in workers:
            worker.session.participant.coordinator.close()


@main.command()
@click.option("--workers", default=980, help="The idle workers.")
@click.option("--verifiers", default=20, help="The idle verifiers.")
@click.option("--seconds", default=240.0, help="The time to measure. The coordinator reads each account once in 240 s.")
@click.pass_obj
def idle(simulation: Simulation, *, workers: int, verifiers: int, seconds: float) -> None:
    """Measure parties that are online and have no job."""
    network = simulation.start_coordinator()
    roles: list[ListedRole] = ["verifier" if index < verifiers else "worker" for index in range(verifiers + workers)]
    started_at = time.monotonic()
    ramp_seconds = min(seconds, 0.4 * LISTING_SECONDS)  # So the renewals of the listings are spread evenly.
    threads = []
    for index, role in enumerate(roles):
        key = simulation.create_worker() if role == "worker" else simulation.create_verifier()
        time.sleep(max(0, started_at + ramp_seconds * index / len(roles) - time.monotonic()))
        threads.append(threading.Thread(target=stay_online, args=(simulation.connect(network, key), role), daemon=True))
        threads[-1].start()
    time.sleep(2)
    start = simulation.read_load(network)
    for _ in range(4):
        time.sleep(seconds / 4)
        load = simulation.read_load(network) - start
        print(
            f"{sum(thread.is_alive() for thread in threads)} idle parties for {load.seconds:.0f} s: "
            f"{load.cpu_seconds / load.seconds:.1%} of a core, and {load.database_seconds / load.seconds:.1%} in "
            f"PostgreSQL. Requests a second: {describe_counts(load.requests, load.seconds)}.",
            flush=True,
        )
    # Each party would complain when the coordinator stops.
    logging.disable()
    threading.excepthook = lambda _: None


if __name__ == "__main__":
    main()
