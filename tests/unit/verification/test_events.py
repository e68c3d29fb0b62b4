"""The sentences that the terminal and the web page show for a job's events."""

from typing import get_args

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.history import JobEventKind
from sentinel_market.protocol.messages import RulingMessage
from sentinel_market.utils.amounts import show_amount
from sentinel_market.verification.events import describe_event


def test_each_kind_of_event_has_its_own_sentence() -> None:
    kinds = [*get_args(JobEventKind), *Trigger, *get_args(RulingMessage.model_fields["outcome"].annotation)]
    assert len({describe_event(kind, "A", slot=0, steps=1) for kind in kinds}) == len(kinds)


def test_a_drop_names_the_deposit_only_if_it_is_burnt() -> None:
    assert "deposit" in describe_event("dropped", "A", slot=0, amount=1)
    assert "deposit" not in describe_event("dropped", "A", slot=0)


def test_a_settlement_names_its_pay_only_if_a_slash_has_left_some() -> None:
    for kind in ("pay_passed", "pay_failed", "pay_spoiled"):
        without_pay = describe_event(kind, "A")
        assert show_amount(0) not in without_pay
        assert describe_event(kind, "A", amount=1).startswith(f"{without_pay[:-1]}, so {show_amount(1)} was")


def test_a_verifiers_words_are_not_read_as_a_template() -> None:
    assert "{account.__class__}" in describe_event("finding", "A", reason="{account.__class__}")
