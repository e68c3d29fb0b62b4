"""The times that differ in a swarm, where the workers wait for every transfer, merge and record.

`lab.bench.swarm_price` compares these formulas with a simulation of whole jobs.
"""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import fmean
from typing import Final

from sentinel_market.engine.config.spec import (
    GradientBits,
    TrainingSection,
    loss_check_rows,
    merged_bits,
)
from sentinel_market.estimates.workload import count_evaluations
from sentinel_market.node.estimates.workload import JobWorkload, downlink
from sentinel_market.protocol.costs.storage import checkpoint_bytes_per_parameter
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.pay_waits import count_replays, list_priced_staffings
from sentinel_market.protocol.rounds import max_stall_seconds

_FALSE_ALARMS_PER_ROUND: Final = 0.1
"""The mean number of honest updates that the EMA check flags in a round. It aims at half of that, but adapts slowly."""
_ROUND_TRIPS_PER_RECORD: Final = 10
"""The round trips in which a verifier posts and records a round. A worker needs about as many to read the record."""
_PARALLEL_DOWNLOADS: Final = 4
# These times of a swarm are measured on one CPU thread.
_FOLLOW_SECONDS_PER_PARAMETER: Final = 1.5e-8
"""A worker's time to decode the merged update, take the optimizer step, and digest its state."""
_STATE_SECONDS_PER_PARAMETER: Final = 6e-8
"""A verifier's time to read the state, quantize the merged update, and save the new state."""
_CHECK_SECONDS_PER_PARAMETER: Final = 2e-9
"""A verifier's time to decode one update, run the EMA check and compute the norm. It is calculated for four cores."""
_ADD_SECONDS_PER_PARAMETER: Final = 2e-9
"""A verifier's time to add one update to the mean, also on four cores."""
_SPOOL_SECONDS_PER_BYTE: Final = 3e-9
"""The time to spool a blob, which is written, read, and digested several times."""
_STATE_DISK_PASSES: Final = 5
"""The further disk traffic of a merge with local steps, in multiples of a checkpoint's size.

The merge reads the old state and 32 updates, and writes and reads the new state as temporary files. The figure assumes
that the page cache holds none of these.
"""


class SwarmWorkload(JobWorkload):
    """The workload of several replicas. `JobWorkload` documents the methods that it overrides."""

    @property
    def num_merged(self) -> int:
        """The parameters that all stages train."""
        return min(self.model.trained_in_stage(stages=1), self.parallelism.stages * self.num_trained)

    def apply_seconds(self) -> float:
        """Return how long a worker applies a merged update that it has downloaded."""
        return self.num_trained * _FOLLOW_SECONDS_PER_PARAMETER

    def follow_seconds(self, bits: GradientBits) -> float:
        return self.update_bits(merged_bits(bits)) / downlink(self.worker) + self.apply_seconds()

    def update_seconds(self, batch_size: int, bits: GradientBits, steps: float) -> float:
        """Return the time from a record until the worker has delivered an update of this many steps."""
        # Once in a round, a worker applies the merged update, downloads its rows, and uploads its own update.
        worker = self.worker
        exchange = self.follow_seconds(bits) + self.optimizer_seconds() + self.upload_seconds(bits)
        latency = _ROUND_TRIPS_PER_RECORD * worker.round_trip_ms / 1000
        exchange += self._shard_bits(batch_size) / downlink(worker) + latency
        return exchange + steps * self._local_step_seconds(batch_size)

    def count_steps_within(self, training: TrainingSection, seconds: float) -> int:
        """Return how many steps the worker could deliver in a round of this time. It is below 1 if none fits."""
        computing = seconds - self.update_seconds(training.batch_size, training.bits, steps=0)
        return int(computing / self._local_step_seconds(training.batch_size))

    def count_update_steps(self, training: TrainingSection, seconds: float) -> int:
        """Return the steps of the worker's update in a round of this time, from 1 to `local_steps`."""
        return max(1, min(self.local_steps, self.count_steps_within(training, seconds)))

    def step_seconds(self, batch_size: int, bits: GradientBits) -> float:
        return self.update_seconds(batch_size, bits, self.local_steps) / self.local_steps

    def audit_seconds(self, batch_size: int) -> float:
        # A swarm's workers differ, so a slow worker must not assume that the verifier is equally slow.
        return self.min_audit_seconds or super().audit_seconds(batch_size)

    def longest_step_seconds(self, batch_size: int, bits: GradientBits) -> float:
        return self.step_seconds(batch_size, bits)  # It includes the download of the rows.

    def check_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return how long the verifier stores and checks a replica's update when it arrives."""
        spooled = (self._all_update_bits(bits) + self._all_boundary_bits(batch_size)) / 8
        spooling = spooled * _SPOOL_SECONDS_PER_BYTE + spooled / self.verifier.disk_speed
        return spooling + self.num_merged * _CHECK_SECONDS_PER_PARAMETER

    def merge_seconds(self, num_replicas: int) -> float:
        """Return how long the verifier merges this many checked updates. It replays nothing meanwhile."""
        seconds = self.num_merged * (_STATE_SECONDS_PER_PARAMETER + num_replicas * _ADD_SECONDS_PER_PARAMETER)
        if self.has_local_steps:  # The loss check runs the old and the new weights.
            seconds += 2 * self.pass_seconds(loss_check_rows(self.model.seq_len), self.verifier)
            seconds += self._row_check_seconds()
            seconds += _STATE_DISK_PASSES * self.parallelism.stages * self.checkpoint_bytes / self.verifier.disk_speed
        return seconds + checkpoint_bytes_per_parameter(self.local_steps) * self.num_merged / self.verifier.disk_speed

    def record_seconds(self, batch_size: int, bits: GradientBits) -> float:
        verifier, shape = self.verifier, self.parallelism

        def download_seconds(num_bits: float, num_blobs: int) -> float:
            round_trips = math.ceil(num_blobs / _PARALLEL_DOWNLOADS)
            return shape.replicas * (num_bits / downlink(verifier) + round_trips * verifier.round_trip_ms / 1000)

        # The rows and the tensors between the stages arrive while the workers compute, and the updates afterwards.
        num_tensors = 2 * (shape.stages - 1) * math.ceil(batch_size / self.microbatch_size)
        early = download_seconds(self._all_boundary_bits(batch_size) + self._shard_bits(batch_size), num_tensors)
        receiving = max(0.0, early - self.update_seconds(batch_size, bits, self.local_steps))
        checking = shape.replicas * self.check_seconds(batch_size, bits)  # It overlaps with the downloads.
        receiving += max(checking, download_seconds(self._all_update_bits(bits), shape.stages))
        publishing = self._all_update_bits(merged_bits(bits)) / verifier.uplink
        publishing += (_ROUND_TRIPS_PER_RECORD + shape.stages) * verifier.round_trip_ms / 1000
        return receiving + self.merge_seconds(shape.replicas) + publishing + self.chain_seconds

    def count_audits(self, spec: JobSpec) -> float:
        steps = spec.training.steps
        # This sets the verifier's price, so it assumes the costliest staffing, and that each replay has the most steps.
        num_devices = self.verifier.num_devices
        num_replays = max(count_replays(spec, count, num_devices) for count in list_priced_staffings(spec))
        replayed = min(num_replays * spec.training.local_steps, steps)
        if spec.audits_every_step:
            return replayed + steps
        return replayed + steps * _FALSE_ALARMS_PER_ROUND / spec.parallelism.replicas

    def start_seconds(self, spec: JobSpec) -> float:
        # The verifier also audits a qualifying step of each stage, which is an update without local steps.
        qualifying = replace(self, local_steps=1).audit_seconds(spec.training.batch_size)
        return self.validation_seconds(spec) + spec.parallelism.stages * qualifying

    def round_checking_seconds(self, spec: JobSpec) -> float:
        auditing = self.audit_wait_seconds(spec) / self.count_rounds(spec)
        return spec.rounds.record_seconds + auditing + self.validation_seconds(spec)

    def max_checkpoint_seconds(self, spec: JobSpec) -> float:
        # The last round and the upload of its checkpoint must together fit within the workers' stall timeout.
        return max_stall_seconds(spec) - self.round_checking_seconds(spec)

    def count_rounds(self, spec: JobSpec) -> int:
        """Return the rounds of the job if all replicas work."""
        return math.ceil(spec.training.steps / (spec.parallelism.replicas * fmean(self._list_steps(spec))))

    def count_worker_steps(self, spec: JobSpec) -> float:
        relative_pace = self.count_update_steps(spec.training, spec.rounds.seconds) / fmean(self._list_steps(spec))
        return relative_pace * spec.training.steps / spec.parallelism.replicas

    def stepping_seconds(self, spec: JobSpec) -> float:
        batch_size = spec.training.batch_size
        bits = spec.training.bits
        delivering: float = spec.rounds.seconds
        if spec.usual_update_steps == self.local_steps:  # The round ends once the slowest has done all its steps.
            slowest_seconds = self.update_seconds(batch_size, bits, self.local_steps / min(self.paces))
            delivering = min(delivering, slowest_seconds)
        recording = max(self.record_seconds(batch_size, bits), spec.rounds.record_seconds)
        shortest_round = spec.rounds.seconds if self.is_pool else 0
        return self.count_rounds(spec) * max(delivering + recording, shortest_round)

    def audit_wait_seconds(self, spec: JobSpec) -> float:
        """Return how long the workers wait for audits and evaluations in the whole job. No pay period delays them."""
        training = spec.training
        num_rounds = self.count_rounds(spec)
        evaluating = count_evaluations(training) * self.validation_seconds(spec)
        free = self.stepping_seconds(spec) - num_rounds * self.merge_seconds(spec.parallelism.replicas)
        waiting = max(0.0, evaluating - free)

        # These audits come before their records.
        step_audit_seconds = spec.parallelism.stages * self.audit_seconds(training.batch_size)
        if spec.audits_every_step:
            waiting += training.steps * step_audit_seconds
        elif not self.has_local_steps:
            waiting += _FALSE_ALARMS_PER_ROUND * num_rounds * step_audit_seconds
        return waiting

    def working_seconds(self, spec: JobSpec) -> float:
        # The workers also wait if the uploads of checkpoints fall behind.
        num_uploads = min(self.count_rounds(spec), spec.training.steps // spec.rounds.checkpoint_steps)
        waiting = self.audit_wait_seconds(spec) + spec.num_saves * self.checkpoint_seconds()
        return max(self.stepping_seconds(spec) + waiting, num_uploads * self.checkpoint_seconds())

    def training_seconds(self, spec: JobSpec) -> float:
        return self.working_seconds(spec) + self._ending_seconds(spec)

    def _local_step_seconds(self, batch_size: int) -> float:
        seconds = self._stage_seconds(batch_size) + self.inner_seconds(self.worker)
        if self.has_local_steps and self.parallelism.stages > 1:  # Each step waits for the messages of all stages.
            seconds += self.worker.round_trip_ms / 1000
        return seconds

    def _list_steps(self, spec: JobSpec) -> list[int]:
        """Return the steps that each expected worker does in a round."""
        usual = spec.usual_update_steps
        if usual == self.local_steps:  # The median worker has time to spare, in which a slower one goes on.
            usual = max(usual, self.count_steps_within(spec.training, spec.rounds.seconds))
        max_steps = self.max_steps or (self.local_steps,) * len(self.paces)
        pairs = zip(max_steps, self.paces, strict=True)
        return [min(most, max(1, int(pace * usual))) for most, pace in pairs]

    def _row_check_seconds(self) -> float:
        """Return how long the verifier counts the distinct rows of a gradient, which it computes on one sequence."""
        return self.parallelism.stages * self.compute_seconds(1, self.verifier)

    def _replay_seconds(self, batch_size: int) -> float:
        optimizing = self.inner_seconds(self.verifier) + self.optimizer_seconds() / self.local_steps
        return super()._replay_seconds(batch_size) + optimizing

    def _step_checking_seconds(self, spec: JobSpec) -> float:
        num_updates = spec.round_kind.priced_replicas()
        per_update = self.check_seconds(spec.training.batch_size, spec.training.bits)
        per_update += self.merge_seconds(num_updates) / num_updates
        return self._step_auditing_seconds(spec) + per_update / spec.usual_update_steps

    def _all_update_bits(self, bits: GradientBits) -> float:
        return self.update_bits(bits) * self.num_merged / self.num_trained
