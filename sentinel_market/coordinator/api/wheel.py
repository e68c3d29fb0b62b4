"""The route that serves the network's release as a wheel, for `pip install`."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, HTTPException, Path, Response

from sentinel_market.coordinator.api.openapi import errors
from sentinel_market.coordinator.wheel import build_wheel

router = APIRouter(tags=["Network"])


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
