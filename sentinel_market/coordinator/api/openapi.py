"""Build the OpenAPI schema, with the error responses and request bodies of the routes."""

from typing import Any, Final

from fastapi import APIRouter
from fastapi.openapi.utils import get_openapi
from pydantic import BaseModel

from sentinel_market.utils.version import PROTOCOL_VERSION

Responses = dict[int | str, dict[str, Any]]

ERRORS: Final = {
    400: "The body was cut off.",
    401: "The access token is missing, malformed or expired.",
    402: "The job's storage fee does not pay for its plan.",
    403: "The sender, or the signer of the message, lacks the role.",
    404: "What the request names does not exist.",
    408: "The body arrives too slowly.",
    409: "The message names an absent blob, the tensor was put with other bytes, or two machines use the same key.",
    410: "The job is no longer kept.",
    411: "The request has no Content-Length.",
    413: "The body exceeds a size limit or a storage quota.",
    416: "The range lies outside the blob.",
    422: "A parameter or the body is not valid.",
    429: "The address or the account has exceeded a rate limit, or the relay has no room yet.",
    503: "The coordinator cannot read the chain.",
    507: "The coordinator's storage is full or has failed.",
}
"""The description of each error status. The body of an error is one sentence of plain text."""
BODY_ERRORS: Final = (400, 408, 411, 413, 422)
"""The errors of every route that reads a body."""
BINARY: Final = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
TEXT: Final = {"text/plain": {"schema": {"type": "string"}}}
BINARY_BODY: Final = {"requestBody": {"required": True, "content": BINARY}}
"""The `openapi_extra` of a route that reads raw bytes."""


def errors(*statuses: int) -> Responses:
    """Return the `responses` of a route or a router that can fail with these statuses."""
    return {status: {"description": ERRORS[status], "content": TEXT} for status in statuses}


def json_body(model: type[BaseModel]) -> dict[str, Any]:
    """Return the `openapi_extra` of a route that reads this model with `RequestBody.parse`."""
    schema = model.model_json_schema(ref_template="#/components/schemas/{model}")
    return {"requestBody": {"required": True, "content": {"application/json": {"schema": schema}}}}


def build_schema(router: APIRouter) -> dict[str, Any]:
    """Return the OpenAPI schema of the routes, with the models of `json_body` moved to its components."""
    schema = get_openapi(
        title="Sentinel Market coordinator",
        version=str(PROTOCOL_VERSION),
        routes=router.routes,
        separate_input_output_schemas=False,
    )
    models = schema["components"]["schemas"]
    for operations in schema["paths"].values():
        for operation in operations.values():
            body = operation.get("requestBody", {}).get("content", {}).get("application/json")
            if body:
                model = body["schema"]
                models.update(model.pop("$defs", {}) | {model["title"]: model})
                body["schema"] = {"$ref": f"#/components/schemas/{model['title']}"}
    return schema
