"""The options of a worker or a verifier (the two *roles*), and the start of its program.

`sentinel join` and `sentinel run` call `measure_job_policy` to work out which jobs to accept, and then `serve_role`.
A `Participant` is the running program's keys and its connections to the chain and the coordinator.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from pydantic import TypeAdapter, ValidationError

from sentinel_market.config.device import Devices
from sentinel_market.protocol.listing import MAX_AMOUNT, MAX_PUBLISHERS, ListedRole, Publisher
from sentinel_market.utils.amounts import format_amount
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:  # These are slow to import.
    from sentinel_market.runtime.participant import Participant
    from sentinel_market.runtime.policy import JobPolicy

_PUBLISHER: Final = TypeAdapter(Publisher)
_MAX_OWN_PUBLISHERS: Final = MAX_PUBLISHERS // 2
"""The other half of a listing's publishers is kept for those that the network names."""


@dataclass(frozen=True, kw_only=True)
class RoleOptions:
    """The options of `run worker` and `run verifier`. Amounts are in base units.

    Attributes:
        min_pay: The least pay for an hour. With None it is the usual price of the machine, or 0 on a local network.
        publishers: Hugging Face accounts whose base models are accepted, besides those that the network names.
        max_disk_gb: The disk space for base models.
        num_devices, tensor_parallel: See `config.device.Devices`.
        max_stake: The most stake that a worker locks for one slot. None allows all its free stake.
        job: The number of the only job that a worker serves. None allows any job.
        slot: The only slot (one pipeline stage of one replica) that a worker claims. None allows any slot.

    Raises:
        ConfigError: A publisher is malformed, or an option does not fit the role.
    """

    role: ListedRole
    device: str
    min_pay: int | None
    publishers: tuple[str, ...]
    max_disk_gb: int
    num_devices: int = 1
    tensor_parallel: bool = False
    max_stake: int | None = None
    job: int | None = None
    slot: int | None = None

    def __post_init__(self) -> None:
        if self.role == "verifier" and (self.max_stake, self.job, self.slot) != (None, None, None):
            raise ConfigError("--max-stake, --job and --slot are only for workers; leave them out")
        if (self.min_pay or 0) >= MAX_AMOUNT:
            raise ConfigError(f"--min-pay is {format_amount(self.min_pay or 0)}, which no job can pay; ask for less")
        if self.max_stake == 0:
            raise ConfigError("--max-stake is 0, and every job locks some stake; allow more, or leave it out")
        if len(self.publishers) > _MAX_OWN_PUBLISHERS:
            raise ConfigError(f"--publisher is given too often; name up to {_MAX_OWN_PUBLISHERS}, or '*' for all")
        for publisher in self.publishers:
            try:
                _PUBLISHER.validate_python(publisher)
            except ValidationError:
                raise ConfigError(
                    f"--publisher {publisher!r} is no account of the model hub; give the part of a model's name "
                    "before the slash"
                ) from None

    @property
    def devices(self) -> Devices:
        """Where the jobs compute. Raises ConfigError."""
        return Devices(self.device, self.num_devices, self.tensor_parallel)

    def to_run_arguments(self, name: str) -> list[str]:
        """Return the arguments of `sentinel` that run this role with the identity `name`."""
        values = {
            "--device": self.device,
            "--min-pay": None if self.min_pay is None else format_amount(self.min_pay),
            "--max-stake": None if self.max_stake is None else format_amount(self.max_stake),
            "--max-disk-gb": self.max_disk_gb,
            "--num-devices": self.num_devices if self.num_devices > 1 else None,
            "--job": self.job,
            "--slot": self.slot,
        }
        options = [f"{option}={value}" for option, value in values.items() if value is not None]
        if self.tensor_parallel:
            options.append("--tensor-parallel")
        return ["run", self.role, name, *options, *(f"--publisher={publisher}" for publisher in self.publishers)]


def choose_device() -> str:
    """Return `cuda` if torch sees a GPU, and `cpu` otherwise."""
    import torch

    return "cuda" if torch.cuda.is_available() else "cpu"


def measure_job_policy(participant: Participant, options: RoleOptions) -> JobPolicy:
    """Measure the machine and its network speed, and return the conditions under which it accepts a job.

    A program without a price on a local network needs no measurement, so it starts at once.
    """
    from sentinel_market.costs.rates import usual_hourly_price
    from sentinel_market.runtime.measurement import measure_machine
    from sentinel_market.runtime.policy import JobPolicy

    machine = None
    hourly_price = 0
    if options.min_pay or not participant.chain.network.local:
        # A verifier reuses its earlier speeds, because its price for a job must not rise after the quote.
        machine = measure_machine(participant, reuse=options.role == "verifier")
        hourly_price = usual_hourly_price(machine) if options.min_pay is None else options.min_pay
    return JobPolicy(
        machine=machine,
        hourly_price=hourly_price,
        max_stake=options.max_stake,
        publishers=options.publishers,
        max_disk_bytes=options.max_disk_gb * 10**9,
    )


def serve_role(participant: Participant, options: RoleOptions, policy: JobPolicy) -> None:
    """Serve job after job, until `participant.stopping` is set."""
    if options.role == "verifier":
        from verifier.service import serve as serve_as_verifier

        serve_as_verifier(participant, policy)
    else:
        from worker.service import WorkerOptions, serve

        serve(participant, WorkerOptions(job=options.job, slot=options.slot, policy=policy))
