"""The public routes that belong to no job: the JSON-RPC relay, manifest, faucet, health, metrics and wheel."""

import asyncio
import contextlib
import shutil
from typing import Annotated, Final

from fastapi import APIRouter, HTTPException, Path, Response
from fastapi.responses import PlainTextResponse
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from sqlalchemy.exc import SQLAlchemyError

from sentinel_market.coordinator.api.bodies import BodyDep
from sentinel_market.coordinator.api.dependencies import ContextDep, CoordinatorDep, GatewayDep
from sentinel_market.coordinator.api.openapi import BODY_ERRORS, errors, json_body
from sentinel_market.coordinator.gateway.rpc_filter import MAX_REQUEST_BYTES, RpcRequest
from sentinel_market.coordinator.gateway.rpc_relay import RpcResponse
from sentinel_market.coordinator.services.chain_cache import FRESH
from sentinel_market.coordinator.wheel import build_wheel
from sentinel_market.network.manifest import Manifest
from sentinel_market.network.transport.api import FaucetRequest, Health
from sentinel_market.protocol.limits import StorageCaps
from sentinel_market.utils.errors import ChainUnavailableError

router = APIRouter(tags=["Network"])

# An expensive request counts as this many further requests against the rate limit of its address.
_TRANSACTION_COST: Final = 20
_HEALTH_COST: Final = 20
_FAUCET_COST: Final = 100
_METRICS_COST: Final = 100

_METRICS_CHAIN_SECONDS: Final = 3
_MAX_FAUCET_REQUEST_BYTES: Final = 1024
# The health check looks up this id. No blob has it, but the lookup fails if the storage is down.
_ABSENT_DIGEST: Final = "0" * 64


@router.post("/rpc", response_model=RpcResponse, responses=errors(*BODY_ERRORS), openapi_extra=json_body(RpcRequest))
async def post_rpc(*, gateway: GatewayDep, context: ContextDep, body: BodyDep) -> Response:
    """Relay one JSON-RPC request to the chain, if it is of a kind that the programs make. Batches are refused."""
    call = await body.parse(RpcRequest, MAX_REQUEST_BYTES)
    if call.method in ("eth_estimateGas", "eth_sendRawTransaction"):
        gateway.charge_address(context, _TRANSACTION_COST)
    return Response(await gateway.relay.forward(call, context.client), media_type="application/json")


@router.get("/manifest", response_model=Manifest)
async def get_manifest(gateway: GatewayDep) -> Response:
    """Return the network's manifest. A new member checks it against the digest in the URL with which it joins."""
    return Response(gateway.manifest, media_type="application/json")


@router.get("/caps")
async def get_caps(coordinator: CoordinatorDep) -> StorageCaps:
    """Return the operator's limits on what a job stores, so that a quote can check them before anything is paid."""
    return coordinator.settings.caps


@router.post("/faucet", status_code=204, responses=errors(404, *BODY_ERRORS), openapi_extra=json_body(FaucetRequest))
async def post_faucet(*, gateway: GatewayDep, context: ContextDep, body: BodyDep) -> None:
    """Send test tokens and gas to an account. Only a test network has a faucet."""
    if gateway.faucet is None:
        raise HTTPException(404, "this network has no faucet; ask its operator how to get its currency")
    gateway.charge_address(context, _FAUCET_COST)
    recipients = await body.parse(FaucetRequest, _MAX_FAUCET_REQUEST_BYTES)
    await gateway.faucet.pay_in_thread(recipients, context.client)
    gateway.relay.clear_shared_reads()  # The cached balances are out of date now.


@router.head("/healthz", name="check_health")
@router.get("/healthz")
async def get_health(*, coordinator: CoordinatorDep, gateway: GatewayDep, context: ContextDep) -> Health:
    """Answer with status 200 while the chain has new blocks, and the database, the blob store and the relay work."""
    gateway.charge_address(context, _HEALTH_COST)
    # The results do not matter. Each call raises an error if its service is down.
    await coordinator.chain.count_jobs(FRESH)
    await asyncio.to_thread(coordinator.database.check_health)
    await coordinator.blobs.get_size(_ABSENT_DIGEST, _ABSENT_DIGEST)
    coordinator.blobs.require_room(0)
    await coordinator.relay.check_health()
    seconds = await asyncio.to_thread(coordinator.stalls.measure_halt)
    if seconds:
        raise HTTPException(503, f"the chain has had no new block for {seconds} s")
    return Health(ok=True)


@router.get("/metrics", response_class=PlainTextResponse)
async def get_metrics(*, coordinator: CoordinatorDep, gateway: GatewayDep, context: ContextDep) -> Response:
    """Return the metrics in the text format of Prometheus."""
    gateway.charge_address(context, _METRICS_COST)
    gateway.metrics.unruled_reports.set(coordinator.audits.count_unruled_reports())
    # If the database or the chain is down, the operator still needs the other metrics.
    with contextlib.suppress(SQLAlchemyError, ChainUnavailableError, TimeoutError):
        gateway.metrics.stalled_jobs.set(await asyncio.to_thread(coordinator.stalls.count))
        # Limit the wait, or an RPC node that is down would make the whole scrape time out.
        listings = await asyncio.wait_for(coordinator.directory.get_listings(), _METRICS_CHAIN_SECONDS)
        for role in ("worker", "verifier"):
            gateway.metrics.listings.labels(role).set(sum(listing.role == role for listing in listings))
        admitted = await asyncio.wait_for(coordinator.chain.list_verifiers(), _METRICS_CHAIN_SECONDS)
        gateway.metrics.audits.clear()  # This ends the alert of a verifier that was removed.
        for verifier in admitted:
            for state, count in coordinator.audits.sum_audits(verifier).model_dump().items():
                gateway.metrics.audits.labels(verifier, state).set(count)
    with contextlib.suppress(OSError, ChainUnavailableError):  # A TimeoutError is an OSError.
        gateway.metrics.disk_free.set(shutil.disk_usage(coordinator.settings.directory).free)
        if gateway.faucet is not None:
            payouts = await asyncio.wait_for(gateway.faucet.count_payouts_in_thread(), _METRICS_CHAIN_SECONDS)
            gateway.metrics.faucet_payouts_left.set(payouts)
    return Response(generate_latest(gateway.metrics.registry), media_type=CONTENT_TYPE_LATEST)


@router.get(
    "/wheel/{filename}",
    response_class=Response,
    responses=errors(404, 422) | {200: {"content": {"application/zip": {}}}},
)
async def get_wheel(filename: Annotated[str, Path(description="The wheel's name, as in the pip line.")]) -> Response:
    """Download the wheel of the network's release. The header `Sentinel-Release` gives its version and its SHA-256."""
    wheel = build_wheel()
    if filename != wheel.release.filename:
        raise HTTPException(404, "the network runs another release; copy the pip line from its page again")
    return Response(wheel.content, media_type="application/zip")
