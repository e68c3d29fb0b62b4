"""`join` tells a machine in which compute classes it can work."""

from dataclasses import replace

import pytest

from sentinel_market.cli.membership.classes import OfferedClasses, describe_classes, require_served_class
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.utils.errors import ConfigError
from tests.unit.network.chain.test_files_and_errors import NETWORK
from tests.unit.submitter.support import CLASSES, PORTABLE, listing

CPU, GPU = CLASSES["cpu"], CLASSES["24gb"]
CARD = OfferedClasses(speeds={GPU: 80 * 10**12, PORTABLE: 35 * 10**12}, portable_status="tensor cores")
FAULTY_CARD = OfferedClasses(speeds={GPU: 80 * 10**12}, portable_status="not offered, because its sums are wrong")


@pytest.mark.parametrize(("test_token", "penalty"), [(True, "is slashed"), (False, "is not slashed")])
def test_each_class_has_its_speed_and_its_verifiers(test_token: bool, penalty: str) -> None:
    network = replace(NETWORK, test_token=test_token)
    fields = describe_classes(CARD, [listing(9, role="verifier")], network, role="worker")
    native, portable, _ = (text for _, text in fields)
    assert all(part in native for part in (str(GPU), "80 TFLOP/s", "0 of 1", "no jobs"))
    assert all(part in portable for part in (str(PORTABLE), "35 TFLOP/s", "1 of 1", penalty))


@pytest.mark.parametrize(
    ("offered", "served", "sentence"),
    [
        (FAULTY_CARD, (CPU, PORTABLE), "its sums are wrong.*doctor --device cuda"),
        (CARD, (CPU, replace(PORTABLE, id="e" * 64)), "pip install"),
        (CARD, (CPU,), "ask the operator"),
    ],
)
def test_a_machine_that_nobody_can_audit_is_refused(
    offered: OfferedClasses, served: tuple[ComputeClass, ...], sentence: str
) -> None:
    with pytest.raises(ConfigError, match=sentence):
        require_served_class(offered, [listing(9, role="verifier", classes=served)], device="cuda")


def test_one_shared_class_is_enough_and_so_is_a_network_without_listings() -> None:
    require_served_class(FAULTY_CARD, [listing(9, role="verifier", kind="24gb")], device="cuda")
    require_served_class(CARD, [listing(9, role="verifier")], device="cuda")
    require_served_class(FAULTY_CARD, [], device="cuda")
