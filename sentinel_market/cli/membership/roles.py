"""The options of a worker or a verifier, and the startup of its program.

`sentinel join` and `sentinel run` call `serve_role`. A verifier first waits for its admission, and then
`measure_job_policy` determines which jobs to accept.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from sentinel_market.engine.compute.device import Devices
from sentinel_market.node.machine.hours import WorkingHours
from sentinel_market.protocol.listing import MAX_AMOUNT, MAX_PRIVATE_SUBMITTERS, ListedRole, check_name
from sentinel_market.protocol.waits import describe_admission_wait, describe_removal
from sentinel_market.utils.amounts import format_amount
from sentinel_market.utils.errors import ConfigError, FatalError
from sentinel_market.utils.role_packages import prefer_role_packages
from sentinel_market.utils.startup import end_startup

if TYPE_CHECKING:  # These are slow to import.
    from sentinel_market.network.chain.client import ChainClient
    from sentinel_market.node.machine.policy import JobPolicy
    from sentinel_market.node.participant import Participant


@dataclass(frozen=True, kw_only=True)
class RoleOptions:
    """The options of `run worker` and `run verifier`. Amounts are in base units.

    Attributes:
        min_pay: The least pay for an hour. With None it is the usual price for the machine's speed.
        private_submitters: The accounts whose jobs may use added folders, and gated or private models.
        max_disk_gb: The disk space for base models, and for a job's files.
        num_devices, tensor_parallel: See `engine.compute.device.Devices`.
        display_name: The name on the network's page, or "".
        hours: The windows in which a worker takes jobs, for `WorkingHours.parse`. Empty means always.
        max_mbps: A worker's limit on blobs and model downloads in each direction, in Mbit/s.
        max_stake: The maximum stake that a worker reserves for one slot. None allows all its free stake.
        job: The number of the only job that a worker serves. None allows any job.
        slot: The only slot (one pipeline stage of one replica) that a worker claims. None allows any slot.
        exit_after: The minutes after which a worker stops. None means never.
        exit_when_idle: The minutes without a slot after which a worker stops. None means never.

    Raises:
        ConfigError: An option is out of range, or does not fit the role.
    """

    role: ListedRole
    device: str
    min_pay: int | None
    max_disk_gb: int
    private_submitters: tuple[str, ...] = ()
    num_devices: int = 1
    tensor_parallel: bool = False
    display_name: str = ""
    hours: tuple[str, ...] = ()
    max_mbps: int | None = None
    max_stake: int | None = None
    job: int | None = None
    slot: int | None = None
    exit_after: int | None = None
    exit_when_idle: int | None = None

    def __post_init__(self) -> None:
        if self.role == "verifier" and (self.max_stake, self.job, self.slot) != (None, None, None):
            raise ConfigError("--max-stake, --job and --slot are only for workers; leave them out")
        if self.role == "verifier" and (self.exit_after or self.exit_when_idle):
            raise ConfigError("--exit-after and --exit-when-idle are only for workers; leave them out")
        if self.role == "verifier" and (self.hours or self.max_mbps is not None):
            raise ConfigError("--hours and --max-mbps would stall a verifier's jobs; leave them out")
        if self.device.startswith("mps"):
            raise ConfigError("--device mps may fail audits, so it is only for local runs; use --device cpu")
        WorkingHours.parse(self.hours)
        try:
            check_name(self.display_name)
        except ValueError as error:
            raise ConfigError(f"--name is {self.display_name!r}; {error}") from None
        if (self.min_pay or 0) >= MAX_AMOUNT:
            raise ConfigError(f"--min-pay is {format_amount(self.min_pay or 0)}, which no job can pay; ask for less")
        if self.max_stake == 0:
            raise ConfigError("--max-stake is 0, and every job reserves some stake; allow more, or leave it out")
        if len(self.private_submitters) > MAX_PRIVATE_SUBMITTERS:
            raise ConfigError(f"--private-for is given too often; name up to {MAX_PRIVATE_SUBMITTERS} accounts")

    @property
    def devices(self) -> Devices:
        """The devices on which the jobs compute. Raises ConfigError."""
        return Devices(self.device, self.num_devices, self.tensor_parallel)

    @property
    def working_hours(self) -> WorkingHours:
        """The schedule in which the program takes jobs."""
        return WorkingHours.parse(self.hours)

    def describe(self) -> dict[str, str]:
        """Return the name, the hours and the bandwidth limit under their headings, if they are set."""
        fields = {}
        if self.display_name:
            fields["Name"] = self.display_name
        if self.hours:
            fields["Hours"] = f"{'; '.join(self.hours)}, local time"
        if self.max_mbps:
            fields["Bandwidth"] = f"{self.max_mbps:,} Mbit/s in each direction"
        return fields

    def to_run_arguments(self, name: str) -> list[str]:
        """Return the arguments of `sentinel` that run this role with the identity `name`."""
        values = {
            "--device": self.device,
            "--min-pay": None if self.min_pay is None else format_amount(self.min_pay),
            "--max-stake": None if self.max_stake is None else format_amount(self.max_stake),
            "--max-disk-gb": self.max_disk_gb,
            "--num-devices": self.num_devices if self.num_devices > 1 else None,
            "--name": self.display_name or None,
            "--max-mbps": self.max_mbps,
            "--job": self.job,
            "--slot": self.slot,
        }
        options = [f"{option}={value}" for option, value in values.items() if value is not None]
        if self.tensor_parallel:
            options.append("--tensor-parallel")
        options += [f"--private-for={account}" for account in self.private_submitters]
        options += [f"--hours={window}" for window in self.hours]
        return ["run", self.role, name, *options]


def measure_job_policy(participant: Participant, options: RoleOptions) -> JobPolicy:
    """Benchmark the machine and its bandwidth, and return its policy for accepting jobs."""
    from sentinel_market.node.machine.policy import JobPolicy
    from sentinel_market.node.process.measurement import measure_machine
    from sentinel_market.protocol.costs.rates import usual_hourly_price

    max_disk_bytes = options.max_disk_gb * 10**9
    machine = measure_machine(participant, role=options.role, max_disk_bytes=max_disk_bytes)
    hourly_price = options.min_pay
    if hourly_price is None:
        hourly_price = usual_hourly_price(flops=machine.half_flops)
    return JobPolicy(
        machine=machine,
        hourly_price=hourly_price,
        has_default_price=options.min_pay is None,
        max_stake=options.max_stake,
        private_submitters=options.private_submitters,
        max_disk_bytes=max_disk_bytes,
        max_bandwidth=None if options.max_mbps is None else options.max_mbps * 10**6,
        hours=options.working_hours,
        name=options.display_name,
    )


def describe_admission(chain: ChainClient, account: str) -> str | None:
    """Return the instructions for getting admitted as a verifier, or None if the account is admitted.

    Raises:
        FatalError: The owner has removed the account.
    """
    if chain.registry.is_admitted(account):
        return None
    if chain.registry.was_removed(account):
        raise FatalError(describe_removal(account))
    return describe_admission_wait(account)


def serve_role(participant: Participant, options: RoleOptions, policy: JobPolicy | None = None) -> None:
    """Serve job after job, until `participant.stopping` is set. Without a policy, the machine is measured first."""
    prefer_role_packages()
    from sentinel_market.node.process.background_compiler import BACKGROUND_COMPILER
    from verifier.service import serve as serve_as_verifier
    from verifier.service import wait_for_admission
    from worker.service import WorkerOptions, serve

    end_startup()
    # The coordinator lets a verifier measure its link only when it is admitted.
    if options.role == "verifier" and not wait_for_admission(participant):
        return
    policy = policy or measure_job_policy(participant, options)
    if policy.machine is not None and policy.machine.portable_flops:
        threading.Thread(target=BACKGROUND_COMPILER.run, args=[options.device], name="compiler", daemon=True).start()
    if options.role == "verifier":
        serve_as_verifier(participant, policy)
        return
    worker_options = WorkerOptions(
        job=options.job,
        slot=options.slot,
        policy=policy,
        exit_after_seconds=None if options.exit_after is None else 60 * options.exit_after,
        exit_when_idle_seconds=None if options.exit_when_idle is None else 60 * options.exit_when_idle,
    )
    serve(participant, worker_options)
