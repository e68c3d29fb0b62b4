"""Does a swarm lose a round when its workers are killed, slowed or frozen, and do newcomers catch up?

The real programs train a tiny model with local steps. In every third round, another worker meets the next of `FAULTS`.
"""

import os
import signal
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from itertools import cycle, pairwise
from typing import Final

from lab.bench.programs import RunningJob, make_spec, run_job
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.messages import MAX_INDEX_BYTES
from sentinel_market.protocol.rounds import plan_round
from sentinel_market.utils.blobs import digest_blob
from testbed.corpus import python_sources, small_llama
from testbed.honest import train_on_records
from testbed.network import PASSWORD, SUBMITTER

FAULTS: Final = ("killed and replaced", "killed and restarted", "slow for three rounds", "frozen for three rounds")
_ROUNDS_BETWEEN_FAULTS: Final = 3
_LOCAL_STEPS: Final = 4
_PACE: Final = 1.0


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of a job.

    Attributes:
        faults: Each fault, with the updates that its lease missed afterwards, and whether it has lost its slot.
        short_updates: The merged updates with fewer steps than planned.
        missed_without_fault: The updates that all other leases have missed. Newcomers are among them.
        newcomer_rounds: For each later lease, the records from its claim up to the one with its first update.
        is_exact: Whether the result has the bits of honest training on the recorded rounds.
    """

    rounds: int
    rounds_without_work: int
    audits: int
    drops: int
    burnt_deposits: int
    planned_updates: int
    merged_updates: int
    short_updates: int
    faults: list[tuple[str, int, bool]]
    missed_without_fault: int
    newcomer_rounds: list[int]
    is_exact: bool


def measure(*, replicas: int, rounds: int, round_seconds: int) -> Outcome:
    """Run a job that would take `rounds` without faults. It computes with one thread, and so must this process."""
    round_steps = replicas * _LOCAL_STEPS
    spec = make_spec(
        small_llama(dim=32, num_layers=2, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=32),
        rounds=RoundsSection(
            steps=_LOCAL_STEPS, seconds=round_seconds, timeout_seconds=600, checkpoint_steps=5 * round_steps
        ),
        num_audits=1,
        replicas=replicas,
        steps=rounds * round_steps,
        local_steps=_LOCAL_STEPS,
        learning_rate=0.003,
    )
    with run_job(spec, pace=_PACE) as running:
        victims, claimed_after = _disturb(running, range(2, rounds - _ROUNDS_BETWEEN_FAULTS, _ROUNDS_BETWEEN_FAULTS))
        return _count(running, victims, claimed_after)


def _disturb(running: RunningJob, fault_rounds: range) -> tuple[dict[LeaseId, str], dict[LeaseId, int]]:
    """Cause the faults, and wait for the end. Return each victim's fault, and the records before each lease's claim."""
    network, victims, claimed_after = running.network, {}, dict[LeaseId, int]()

    def wait_for_record(number: int) -> None:
        def has_come(job: Job) -> bool:
            claimed_after.update(dict.fromkeys(job.holders.keys() - claimed_after.keys(), job.rounds))
            return job.rounds >= number or job.has_ended

        running.wait_until(has_come)

    for slot, (fault_round, fault) in enumerate(zip(fault_rounds, cycle(FAULTS))):
        name, record = f"worker-{slot}", 2 + fault_round  # The acceptance and the first roster come first.
        wait_for_record(record)
        victims[LeaseId(slot, 1)] = fault
        if fault == "killed and replaced":
            network.kill(name)
            running.start(f"newcomer-{slot}")
        elif fault == "killed and restarted":
            network.kill(name)
            network.restart(name)
        elif fault == "slow for three rounds":
            os.kill(network.pids()[name], signal.SIGUSR1)
            wait_for_record(record + 3)
            os.kill(network.pids()[name], signal.SIGUSR2)
        else:
            os.kill(network.pids()[name], signal.SIGSTOP)
            wait_for_record(record + 3)
            os.kill(network.pids()[name], signal.SIGCONT)
    wait_for_record(2**32)
    return victims, claimed_after


def _count(running: RunningJob, victims: dict[LeaseId, str], claimed_after: dict[LeaseId, int]) -> Outcome:
    network, spec, market = running.network, running.spec, running.network.reader.market
    records = market.list_records(market.get_job(running.job_id))
    missed: Counter[LeaseId] = Counter()
    first_merged: dict[LeaseId, int] = {}
    num_short = 0
    for number, (parent, record) in enumerate(pairwise(records[1:]), 3):
        paid = {work.worker for work in record.work}
        first_merged = dict.fromkeys(paid, number) | first_merged
        plan = plan_round(running.job_id, spec, parent, record.parent)
        missed.update({replica.members[0] for replica in plan.replicas} - paid)
        num_short += sum(0 < record.cursors[own.replica] - own.cursor < own.steps for own in plan.replicas)

    key = Keystore(network.submitter_settings.keys_dir).open_cold(SUBMITTER, PASSWORD)
    with closing(connect_coordinator(network.reader, key)) as coordinator:
        manifest = coordinator.get_blob(running.job_id, records[-1].checkpoint, max_bytes=MAX_INDEX_BYTES)
    (honest,) = train_on_records(spec, python_sources().corpus(spec.model.seq_len), records, [StageModel(spec.model)])

    dropped, num_merged = {worker for record in records for worker in record.dropped}, sum(len(r.work) for r in records)
    return Outcome(
        rounds=len(records) - 2,
        rounds_without_work=sum(not record.work for record in records[2:]),
        audits=running.count_audits(),
        drops=len(dropped),
        burnt_deposits=sum(market.get_lease(running.job_id, worker).burnt for worker in dropped),
        planned_updates=num_merged + missed.total(),
        merged_updates=num_merged,
        short_updates=num_short,
        faults=[(fault, missed[worker], worker not in records[-2].roster) for worker, fault in victims.items()],
        missed_without_fault=sum(count for worker, count in missed.items() if worker not in victims),
        newcomer_rounds=[first - claimed_after[worker] for worker, first in first_merged.items() if worker.lease > 1],
        is_exact=CheckpointManifest.from_bytes(manifest or b"").stages == (digest_blob(honest.to_bytes()),),
    )
