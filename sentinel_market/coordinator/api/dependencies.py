"""FastAPI dependencies and parameter types that the routes share.

Every dependency is a coroutine, because FastAPI would send a plain function to a thread for each request. Each
dependency still costs CPU time, so the authorization dependencies call the getters directly.
"""

import time
from typing import Annotated, Final

from fastapi import Depends, HTTPException, Path, Query, Request
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer

from sentinel_market.coordinator.gateway.gateway import Gateway, RequestContext
from sentinel_market.coordinator.services.coordinator import Coordinator
from sentinel_market.engine.config.spec import Digest
from sentinel_market.network.transport.api import MAX_WAIT_SECONDS, TOKEN_SECONDS, AccessToken, parse_access_token
from sentinel_market.utils.errors import MalformedError

_BEARER: Final = HTTPBearer(
    scheme_name="AccessToken",
    bearerFormat="ACCOUNT.TIME.SIGNATURE",
    description=(
        "A client signs its own token with `network.transport.api.sign_access_token`, so there is no login. "
        f"The token is valid for {TOKEN_SECONDS // 60} minutes, and the chain decides what its signer may do."
    ),
    auto_error=False,
)


async def get_coordinator(request: Request) -> Coordinator:
    """Return the application's coordinator."""
    coordinator: Coordinator = request.app.state.coordinator
    return coordinator


async def get_gateway(request: Request) -> Gateway:
    """Return the application's gateway."""
    gateway: Gateway = request.app.state.gateway
    return gateway


async def get_context(request: Request) -> RequestContext:
    """Return the context that `GatewayMiddleware` has attached to a request."""
    context: RequestContext = request.scope["context"]
    return context


CoordinatorDep = Annotated[Coordinator, Depends(get_coordinator)]
GatewayDep = Annotated[Gateway, Depends(get_gateway)]
ContextDep = Annotated[RequestContext, Depends(get_context)]


async def authenticate(
    credentials: Annotated[HTTPAuthorizationCredentials | None, Depends(_BEARER)], request: Request
) -> AccessToken:
    """Parse and verify a request's bearer token. The caller must check that its signer may act for its account."""
    coordinator = await get_coordinator(request)
    text = credentials.credentials if credentials else ""
    try:
        return parse_access_token(text, coordinator.chain.domain, now=time.time())
    except MalformedError as error:
        raise HTTPException(401, str(error), headers={"WWW-Authenticate": "Bearer"}) from None


TokenDep = Annotated[AccessToken, Depends(authenticate)]
JobId = Annotated[Digest, Path(description="The job's id on the chain.")]
WaitSeconds = Annotated[
    float, Query(ge=0, le=MAX_WAIT_SECONDS, description="How many seconds this long poll may wait for a change.")
]
