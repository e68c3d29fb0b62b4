"""The refusals that depend on a rare state of the chain. `tests/integration/coordinator` has the usual ones."""

import asyncio
from unittest.mock import Mock, create_autospec

import pytest
from fastapi import HTTPException

from sentinel_market.coordinator.services.authorization import Authorizer
from sentinel_market.coordinator.services.chain_cache import ChainCache
from sentinel_market.coordinator.storage.limits import Party, Role
from sentinel_market.network.transport.api import AccessToken
from testbed.small_job import DIGEST, WORKER, make_spec, make_terms, make_update


@pytest.fixture
def chain() -> Mock:
    return create_autospec(ChainCache, instance=True, min_stake=1)


def make_job(*, job_id: str = DIGEST, dropped: bool = False, slashed: bool = False) -> Mock:
    """Return a job whose only worker no longer holds its slot."""
    lease = Mock(id=WORKER, key="key", dropped=dropped, slashed=slashed)
    slots = {WORKER.slot: Mock(newest=lease)}
    return Mock(id=job_id, terms=make_terms(make_spec()), holders={}, has_ended=False, slots=slots)


def test_only_a_worker_that_has_left_in_good_standing_finishes_its_round(chain: Mock) -> None:
    chain.get_newest_record.return_value = Mock(roster=[WORKER])
    authorizer = Authorizer(chain, Mock())

    assert asyncio.run(authorizer.list_worker_keys(make_job())) == {"key"}
    assert not asyncio.run(authorizer.list_worker_keys(make_job(dropped=True)))
    assert not asyncio.run(authorizer.list_worker_keys(make_job(slashed=True)))


def test_a_message_for_another_job_is_refused(chain: Mock) -> None:
    authorizer = Authorizer(chain, Mock())
    signed = Mock(message=make_update(0, 1), signer="key")
    worker = Party(Role.WORKER, "key")

    assert asyncio.run(authorizer.require_author(make_job(), signed, sender=worker)) == worker
    with pytest.raises(HTTPException, match="422"):
        asyncio.run(authorizer.require_author(make_job(job_id="cd" * 32), signed, sender=worker))


def test_a_banned_account_cannot_list_a_worker(chain: Mock) -> None:
    authorizer = Authorizer(chain, Mock())
    token = AccessToken("account", "account")
    chain.get_account.return_value = Mock(stake=1, banned=False)
    asyncio.run(authorizer.require_listed_role(token, ["worker"]))

    chain.get_account.return_value = Mock(stake=1, banned=True)

    with pytest.raises(HTTPException, match="403"):
        asyncio.run(authorizer.require_listed_role(token, ["worker"]))
