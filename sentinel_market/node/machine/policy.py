"""The owner's policy for accepting jobs: minimum pay, resource limits, code, and access to models.

Any job may use a public model, which is one whose weights this machine has downloaded without a token. Every other
model serves only the submitters that the owner names, because a job's checkpoints and gradients reveal the weights.
"""

import re
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from sentinel_market.engine.config.spec import ComputeClass, ModelSection
from sentinel_market.engine.models.architecture import normalize_architecture
from sentinel_market.engine.models.base_model import with_config
from sentinel_market.engine.models.hub import HubUnreachableError, download_small_files, is_served_without_token
from sentinel_market.engine.models.store import is_public_model
from sentinel_market.network.transport.partial import sweep_downloads
from sentinel_market.node.machine.hours import WorkingHours
from sentinel_market.protocol.costs.rates import lowest_hourly_price
from sentinel_market.protocol.costs.storage import temporary_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import ANY_SUBMITTER, Machine, is_private_submitter
from sentinel_market.utils.errors import ConfigError, JobUnavailableError
from sentinel_market.utils.files import cache_folder
from sentinel_market.utils.text import describe_shortage

DEFAULT_MAX_DISK_BYTES: Final = 150 * 10**9
"""The default is enough for a worker's files in a job of 4B parameters."""


@dataclass(frozen=True, kw_only=True)
class ModelPolicy:
    """The part of the policy that a job's child process enforces: model access, and the limits of downloads.

    Attributes:
        is_approved: Whether this machine has already compared the job's model with the Hub, and does not ask again.
            `public_only` still applies to the weights.
    """

    public_only: bool
    max_disk_bytes: int
    max_bandwidth: int | None = None
    is_approved: bool = False


@dataclass(frozen=True, kw_only=True)
class JobPolicy:
    """The price and the limits that the owner has set. Amounts are in base units.

    Attributes:
        machine: This machine's measured speed and memory. If None, the program does not advertise itself at the
            coordinator, and a worker times no step before a claim.
        hourly_price: The pay that the program asks for an hour of work.
        has_default_price: Whether the owner has set no price. A worker then accepts less than `hourly_price`.
        max_stake: The maximum stake that a worker reserves for a slot. None means no limit.
        private_submitters: The accounts whose jobs may use added folders, and gated or private models.
        max_disk_bytes: The disk quota of downloaded base models, and of a job's files with the kept states.
        max_bandwidth: The limit on blobs and model downloads in each direction, in bits per second.
        hours: The schedule in which a worker takes jobs.
        name: The name in the listing.
    """

    machine: Machine | None = None
    hourly_price: int = 0
    has_default_price: bool = False
    max_stake: int | None = None
    private_submitters: tuple[str, ...] = ()
    max_disk_bytes: int = DEFAULT_MAX_DISK_BYTES
    max_bandwidth: int | None = None
    hours: WorkingHours = field(default_factory=WorkingHours)
    name: str = ""

    def __post_init__(self) -> None:
        # Apply the bandwidth limit to `machine`, from which the listing takes its speeds.
        limit = self.max_bandwidth
        if self.machine is not None and limit is not None:
            speeds = {"uplink": min(self.machine.uplink, limit), "max_downlink": limit}
            object.__setattr__(self, "machine", self.machine.model_copy(update=speeds))

    @property
    def min_hourly_pay(self) -> int:
        """The least pay for an hour that a worker accepts."""
        return lowest_hourly_price(self.hourly_price, is_default=self.has_default_price)

    def for_models(self, submitter: str) -> ModelPolicy:
        """Return the `ModelPolicy` for this submitter's jobs."""
        public_only = not is_private_submitter(self.private_submitters, submitter)
        return ModelPolicy(
            public_only=public_only, max_disk_bytes=self.max_disk_bytes, max_bandwidth=self.max_bandwidth
        )

    def require_model_access(self, model: ModelSection, submitter: str) -> None:
        """Check that this submitter's job may use a model here. The check asks the Hub, and downloads nothing.

        A job can still lie about the digest. The job's process finds that out while downloading the weights.

        Raises:
            ConfigError: The model is not public, and the submitter is not among `private_submitters`.
            HubUnreachableError: The Hub does not answer.
        """
        if self.for_models(submitter).public_only and not may_be_public(model):
            raise ConfigError(
                "its model is a folder, or is gated or private on the Hub; to serve it, the machine's owner must add "
                f"--private-for {submitter}"
            )

    def require_named_workers(self, model: ModelSection, allowed_workers: Sequence[str]) -> None:
        """Check that a job with a non-public model names its workers, because a worker can read the weights.

        Raises:
            ConfigError: Any worker may take the job, and the model is neither public nor served to everybody.
            HubUnreachableError: The Hub does not answer.
        """
        if not allowed_workers and ANY_SUBMITTER not in self.private_submitters and not may_be_public(model):
            raise ConfigError(
                "its model is not public, and any worker could read it from a checkpoint; "
                "name the workers with --allow-workers"
            )

    @property
    def listed_classes(self) -> tuple[ComputeClass, ...]:
        """The compute classes that the program advertises. Without a measured machine there are none."""
        return () if self.machine is None else self.machine.classes

    def require_class(self, wanted: ComputeClass) -> None:
        """Raise ConfigError if the program advertises classes, and `wanted` is not among them."""
        if self.listed_classes and wanted not in self.listed_classes:
            own = " and ".join(map(str, self.listed_classes))
            raise ConfigError(f"it needs the compute class {wanted}, and this machine has {own}")

    def choose_class(self, spec: JobSpec) -> JobSpec:
        """Return a job in the fastest class that the job and this machine share. Raises ConfigError if none is shared.

        A machine that lists no classes takes the portable class of a mixed job, which needs no probe.
        """
        chosen = spec.by_class[-1] if self.machine is None else self.machine.choose_class(spec)
        self.require_class(chosen.compute_class)
        return chosen

    def require_disk(self, spec: JobSpec, needed: int, directory: Path, *, present: int = 0, stages: int = 1) -> None:
        """Raise JobUnavailableError unless a job's files fit into the program's directory and the cache folder.

        Args:
            needed: The bytes of all files, with the temporary files.
            present: The bytes of those temporary files that exist already, as a worker's kept state.
            stages: As in `temporary_disk_bytes`.
        """
        temporary = temporary_disk_bytes(spec, stages)
        # The cache folder is usually on the same disk, so it must have room for both kinds of file.
        cache_bytes = needed - present if temporary else 0
        for folder, size in ((cache_folder(), cache_bytes), (directory, needed - temporary)):
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            free = shutil.disk_usage(folder).free
            if free < size <= free + sweep_downloads():  # Unfinished downloads must not keep a job out.
                sweep_downloads(max_age=0)
                free = shutil.disk_usage(folder).free
            if size > free:
                raise JobUnavailableError(describe_shortage("free disk", size, free))
        if needed > self.max_disk_bytes:
            raise JobUnavailableError(f"{describe_shortage('disk', needed, self.max_disk_bytes)}; raise --max-disk-gb")


def require_public_model(model: ModelSection) -> None:
    """Check that the Hub serves a job's base model without a token, and that the job has the Hub's configuration.

    This parses an untrusted configuration, so call this function only in a job's child process.

    Raises:
        ConfigError: The model is not public, or the configuration differs.
        HubUnreachableError: The Hub does not answer.
    """
    if not may_be_public(model):
        raise ConfigError("its model is not public")
    if not model.is_pretrained:
        return
    published = with_config(ModelSection(name=model.name, method="full"), download_small_files(model, ["config.json"]))
    # Normalize both configurations with the local transformers, whose defaults may differ from the submitter's.
    if normalize_architecture(model).architecture != published.architecture:
        raise ConfigError(f"it gives {model.name} other settings than its config.json on the Hub has")


def may_be_public(model: ModelSection) -> bool:
    """Return whether a model has random weights, or is a commit that the Hub serves to everybody."""
    if not model.is_pretrained:
        return True
    if not re.fullmatch("[0-9a-f]{40}", model.revision):
        return False
    try:
        return is_served_without_token(model)
    except HubUnreachableError:
        if is_public_model(model.digest):
            return True
        raise
