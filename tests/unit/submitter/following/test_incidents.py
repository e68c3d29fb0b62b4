"""The submitter reads the reason for a drop exactly once."""

from unittest.mock import MagicMock, Mock

import pytest

from sentinel_market.protocol.causes import Trigger
from sentinel_market.submitter.following.incidents import describe_incidents


@pytest.mark.parametrize("reason", ["", "it lied"])
def test_a_drop_has_its_reason_unless_the_finding_has_said_it(reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.submitter.following.incidents.describe_updates", lambda *_: "update 1")
    lease = Mock(slot=0)
    finding = Mock(accused=lease, replica=0, cursor=0, trigger=Trigger.RULE, details="", reason=reason)
    round_ = MagicMock(record=MagicMock(dropped=[lease]))
    history = MagicMock(findings=[finding], rounds=[round_], burnt_deposits={}, notes={})
    history.job.terms.stages = 1
    history.job.is_over = False
    history.drop_reason.return_value = "it lied"
    assert " ".join(describe_incidents(history)).count("it lied") == 1
