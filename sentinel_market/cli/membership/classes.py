"""The compute classes in which a machine can work on a network. `sentinel join` shows them before it stakes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.engine.conformance.self_test import run_self_test
from sentinel_market.network.manifest import Manifest
from sentinel_market.node.process.job_process import native_class
from sentinel_market.node.process.measurement import choose_listed_devices, measure_for_listing
from sentinel_market.protocol.listing import ListedRole, Listing
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_speed


@dataclass(frozen=True, kw_only=True)
class OfferedClasses:
    """The compute classes of a machine.

    Attributes:
        speeds: The FLOP/s in each class, with the native one first.
        portable_status: The implementation of the portable class, or the reason that it is not offered.
    """

    speeds: Mapping[ComputeClass, int]
    portable_status: str


def measure_classes(devices: Devices, role: ListedRole) -> OfferedClasses:
    """Run the self-test, and benchmark each class. That needs neither a key nor stake. Raises ConfigError."""
    native = native_class(devices)
    devices = choose_listed_devices(devices, role)
    hardware = measure_for_listing(devices)
    speeds = {native: hardware.flops(native.default_precision)}
    if devices.count > 1:
        return OfferedClasses(speeds=speeds, portable_status="not offered, because it needs --num-devices 1")
    if hardware.portable_flops:
        speeds[portable_class()] = hardware.portable_flops
    return OfferedClasses(speeds=speeds, portable_status=run_self_test(devices.name).describe())


def describe_classes(
    offered: OfferedClasses, verifiers: Sequence[Listing], network: Manifest, *, role: ListedRole
) -> list[tuple[str, str]]:
    """Return a heading and a text for each class: its speed, its verifiers, and whether a false step is slashed.

    Args:
        verifiers: The listings of the admitted verifiers that are online.
    """
    fields = []
    for compute_class, flops in offered.speeds.items():
        count = len([listing for listing in verifiers if compute_class in listing.machine.classes])
        text = f"{compute_class}: {format_speed(flops)}. {count} of {len(verifiers)} verifiers online serve it"
        if role == "worker" and count:
            outcome = "slashed" if network.slashes_in(compute_class) else "not slashed"
            text += f", and a false step is {outcome}"
        elif role == "worker" and verifiers:
            text += ", so it gets no jobs now"
        fields.append(("Class", f"{text}."))
    return [*fields, ("Self-test", f"The portable class: {offered.portable_status}.")]


def require_served_class(offered: OfferedClasses, verifiers: Sequence[Listing], *, device: str) -> None:
    """Raise ConfigError if verifiers are online, and none of them could audit this machine."""
    served = {compute_class for listing in verifiers for compute_class in listing.machine.classes}
    if not served or not served.isdisjoint(offered.speeds):
        return
    if not any(compute_class.is_portable for compute_class in offered.speeds):
        reason = f"the portable class is {offered.portable_status}"
        way_out = f"see `sentinel doctor --device {device}`, or use another --device"
    elif any(compute_class.is_portable for compute_class in served):
        reason = "their portable class has other library versions"
        way_out = "install the network's version with the `pip install` line on its web page"
    else:
        reason = "none serves the portable class"
        way_out = "ask the operator for a verifier that does"
    raise ConfigError(f"no verifier that is online can audit --device {device} ({reason}); {way_out}")
