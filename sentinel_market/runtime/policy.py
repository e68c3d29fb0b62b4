"""The rules by which the owner of a worker or a verifier accepts jobs: minimum pay, limits, and trusted models.

A *publisher* is an account on the model hub. A model is trusted if the owner names its publisher, or if the network's
*manifest* (the file that describes the network) does.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from sentinel_market.config.job import ComputeClass, ModelSection
from sentinel_market.models.architecture import with_architecture
from sentinel_market.models.base_model import resolve_model
from sentinel_market.models.store import is_public_model
from sentinel_market.protocol.listing import ANY_PUBLISHER, MAX_PUBLISHERS, Machine, allows_publisher, get_publisher
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:  # A job's child process imports this module, and needs no web3.
    from sentinel_market.chain.network import Network

DEFAULT_MAX_DISK_BYTES: Final = 100 * 10**9


@dataclass(frozen=True)
class ModelPolicy:
    """The publishers whose models a machine trusts, and the most disk space that downloaded ones may take."""

    publishers: tuple[str, ...]
    max_disk_bytes: int


@dataclass(frozen=True, kw_only=True)
class JobPolicy:
    """The price and the limits that the owner has set. Amounts are in base units.

    Attributes:
        machine: This machine's measured speed and memory. Without it, the program takes any pay, and does not
            advertise itself at the coordinator.
        hourly_price: The minimum pay for an hour of work.
        max_stake: The most that a worker locks for a slot. None means all that it has.
        publishers: The accounts on the model hub that it trusts, besides those of the network's manifest.
        max_disk_bytes: The most that downloaded base models may take on disk.
    """

    machine: Machine | None = None
    hourly_price: int = 0
    max_stake: int | None = None
    publishers: tuple[str, ...] = ()
    max_disk_bytes: int = DEFAULT_MAX_DISK_BYTES

    def trusted_publishers(self, network: Network) -> tuple[str, ...]:
        """Return the owner's publishers and those of the manifest."""
        return tuple(dict.fromkeys((*self.publishers, *network.publishers)))[:MAX_PUBLISHERS]

    def for_models(self, network: Network) -> ModelPolicy:
        """Return the part of the policy that a job's child process applies."""
        return ModelPolicy(self.trusted_publishers(network), self.max_disk_bytes)

    @property
    def listed_classes(self) -> tuple[ComputeClass, ...]:
        """The compute classes that the program advertises. Without a measured machine there are none."""
        return () if self.machine is None else self.machine.classes

    def require_class(self, wanted: ComputeClass) -> None:
        """Raise ConfigError if the program advertises classes, and this is none of them."""
        if self.listed_classes and wanted not in self.listed_classes:
            own = " and ".join(map(str, self.listed_classes))
            raise ConfigError(f"it needs the compute class {wanted}, and this machine has {own}")


def require_trusted_model(model: ModelSection, publishers: tuple[str, ...]) -> None:
    """Check that a job's base model comes from a trusted publisher, and has the publisher's configuration.

    Raises:
        ConfigError: The publisher is not trusted, or the configuration differs.
        HubUnreachableError: The hub does not answer.
    """
    if ANY_PUBLISHER in publishers:
        return
    if not allows_publisher(publishers, model):
        publisher = get_publisher(model)
        raise ConfigError(f"its model is of {publisher}; to take such jobs, start with --publisher {publisher}")
    if model.is_on_hub:
        published, _ = resolve_model(
            ModelSection(name=model.name, revision=model.revision, method="full"), hub_only=True
        )
        # Both sides pass through this machine's transformers, which may have other defaults than the submitter's.
        if with_architecture(model, json.loads(model.architecture)).architecture != published.architecture:
            raise ConfigError(f"it gives {model.name} other settings than its config.json on the hub has")
    elif model.is_pretrained and is_public_model(model.digest):
        # Without a revision, the configuration was not compared with the hub's. So it must not run on known weights.
        raise ConfigError("it names the weights of a public model, but not that model")
