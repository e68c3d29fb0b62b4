"""Which data is private, and what a quote needs before it may be posted."""

from types import SimpleNamespace
from typing import Any

import pytest
from huggingface_hub.utils import validate_repo_id

from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.audience import list_private_data
from sentinel_market.train.output.record import RunSources
from sentinel_market.utils.errors import ConfigError
from tests.unit.submitter.support import SUBMITTER


@pytest.mark.parametrize(
    ("source", "private"),
    [
        ({"data": ("a/open", "a/open:subset"), "validation": "0.1"}, ()),
        ({"data": ("a/open", "/a/open", "the list")}, ("/a/open", "the list")),
        ({"data": "a/open", "validation": "/held.jsonl"}, ("/held.jsonl",)),
        ({"data": ("a/gated", "a/private", "a/unreachable")}, ("a/gated", "a/private", "a/unreachable")),
        ({"data": "a/open", "is_foreign": True}, ("a/open",)),
        ({}, ("the earlier run's data",)),
    ],
)
def test_only_a_public_dataset_of_the_hub_is_not_private(
    source: dict[str, Any], private: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    def dataset_info(name: str, **_: Any) -> SimpleNamespace:
        validate_repo_id(name)
        if name == "a/unreachable":
            raise OSError
        return SimpleNamespace(private=name == "a/private", gated=name == "a/gated")

    monkeypatch.setattr("huggingface_hub.dataset_info", dataset_info)
    assert list_private_data(RunSources(**source)) == private


def test_any_stands_alone_and_suits_a_pool() -> None:
    options = Options.from_values({"allowed_workers": "any", "crowdfund": "1d", "title": "Sums"})
    assert (options.allowed_workers, options.listed_workers) == (("any",), ())
    with pytest.raises(ConfigError, match="both any and addresses"):
        Options(allowed_workers=["any", SUBMITTER])
