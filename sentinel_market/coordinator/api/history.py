"""The route of the event index. It needs no access token, because the chain is public too."""

from __future__ import annotations

from fastapi import APIRouter, Request, Response

from sentinel_market.coordinator.api.cache import ViewCache
from sentinel_market.coordinator.api.dependencies import CoordinatorDep
from sentinel_market.coordinator.services.chain_cache import FRESH
from sentinel_market.protocol.history import VerifierHistories

router = APIRouter(prefix="/history", tags=["History"])


@router.get("/verifiers", response_model=VerifierHistories)
async def get_verifier_histories(coordinator: CoordinatorDep, request: Request) -> Response:
    """Return the track record of each admitted verifier, over all jobs."""
    await coordinator.indexer.refresh()
    admitted = await coordinator.chain.list_verifiers(FRESH)

    def build() -> VerifierHistories:
        head = coordinator.history.get_head()
        accounts = {account: coordinator.history.get_account(account) for account in admitted}
        return VerifierHistories(accounts=accounts, is_complete=head is not None and head.is_complete)

    cache: ViewCache = request.app.state.history_cache
    return await cache.get_response("verifiers", build)
