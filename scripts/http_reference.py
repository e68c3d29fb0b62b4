"""Renders an OpenAPI schema as Markdown, for `reference.py`. So the page needs no script, and the search finds it."""

import itertools
import json
import re
import textwrap
from collections.abc import Iterator
from typing import Any

from sentinel_market.coordinator.api.openapi import BODY_ERRORS

Json = dict[str, Any]

_BOUNDS = {
    "minimum": "≥ {}",
    "exclusiveMinimum": "> {}",
    "maximum": "≤ {}",
    "exclusiveMaximum": "< {}",
    "maxLength": "at most {} characters",
    "maxItems": "at most {} items",
}
_NAMED_PATTERNS = {"^[0-9a-f]{64}$": "digest", "^0x[0-9a-fA-F]{40}$": "address"}
_PAGE_TAG = "Web page"
"""The models that only these routes return follow the page's layout, and are left to openapi.json."""
_COMMON_ERRORS = {
    "responses": ("Every route", (429, 503, 507)),
    "security": ("A route with a token", (401, 403)),
    "parameters": ("A route with parameters", (422,)),
    "requestBody": ("A route with a body", BODY_ERRORS),
}
"""The errors of all operations that have this key in the schema, with a name for such routes."""
_MODEL_LINK = re.compile(r"\[([A-Z]\w+)\]\(#\w+\)")


def render(schema: Json) -> str:
    """Return a table of the errors, a section for each tag with its operations, and the models."""
    operations = [
        (method.upper(), path, operation)
        for path, by_method in schema["paths"].items()
        for method, operation in by_method.items()
    ]
    errors = {
        status: response["description"]
        for *_, operation in operations
        for status, response in operation["responses"].items()
        if status >= "400"
    }
    blocks = ["## Errors", _render_table(["Status", "Meaning"], [list(error) for error in sorted(errors.items())])]
    for routes, statuses in _COMMON_ERRORS.values():
        blocks.append(f"- {routes} can fail with {', '.join(map(str, statuses))}.")
    for tag, group in itertools.groupby(operations, key=lambda entry: entry[2]["tags"][0]):
        blocks.append(f"## {tag}")
        for method, path, operation in group:
            facts = "\n".join(f"- {fact}" for fact in _list_facts(operation))
            if tag == _PAGE_TAG:
                facts = _MODEL_LINK.sub(r"`\1`", facts)
            blocks += [f"### `{method} {path}`", operation["description"], facts]
    routes = "\n\n".join(blocks)
    return "\n\n".join([routes, "## Models", *_render_linked_models(routes, schema["components"]["schemas"])])


def _list_facts(operation: Json) -> Iterator[str]:
    """Yield what a route takes and returns, without what the top of the page says about all routes."""
    if "security" in operation:
        yield "Needs a [token](#authentication)."
    for parameter in operation.get("parameters", []):
        name = parameter["name"]
        if name != "job":
            shown = f"?{name}" if parameter["in"] == "query" else name
            yield f"`{shown}`: {_render_type(parameter['schema'])}. {parameter['description']}"
    if "requestBody" in operation:
        yield f"**Body:** {_render_content(operation['requestBody'])}"

    common_errors: set[int] = set()
    for key, (_, statuses) in _COMMON_ERRORS.items():
        if key in operation:
            common_errors.update(statuses)
    further_errors = []
    for status, response in sorted(operation["responses"].items()):
        if status == "204":
            continue
        if status < "400":
            yield f"**{status}:** {_render_response(response)}"
        elif int(status) not in common_errors:
            further_errors.append(status)
    if further_errors:
        yield f"**Further errors:** {', '.join(further_errors)}"


def _render_linked_models(text: str, models: Json) -> list[str]:
    """Return a section for each model that a text links to, directly or through other models."""
    sections: dict[str, str] = {}
    pending = _MODEL_LINK.findall(text)
    while pending:
        name = pending.pop()
        if name not in sections:
            blocks = [f"### {name}", *_render_model(models[name])]
            sections[name] = "\n\n".join(filter(None, blocks))
            pending += _MODEL_LINK.findall(sections[name])
    return [sections[name] for name in sorted(sections)]


def _render_response(response: Json) -> str:
    description = response["description"]
    return _render_content(response) if description == "Successful Response" else description


def _render_content(body: Json) -> str:
    types = [
        _render_type(content["schema"]) if media_type == "application/json" and content["schema"] else f"`{media_type}`"
        for media_type, content in body.get("content", {}).items()
    ]
    return " or ".join(types) or "no body"


def _render_model(model: Json) -> Iterator[str]:
    """Yield the description and the fields. The meaning of a field comes from the docstring's `Attributes:`."""
    description, _, attributes = model.get("description", "").partition("\n\nAttributes:\n")
    meanings = dict(re.findall(r"^(\w+): (.*(?:\n +.*)*)", textwrap.dedent(attributes), re.MULTILINE))
    yield description
    fields = []
    for name, field in model.get("properties", {}).items():
        meaning = " ".join(meanings.get(name, "").split())
        fields.append(f"- `{name}`: {_render_type(field)}. {meaning}".rstrip())
    yield "\n".join(fields) or _render_type(model)


def _render_type(schema: Json) -> str:
    notes = [template.format(_render_number(schema[key])) for key, template in _BOUNDS.items() if key in schema]
    if "prefixItems" in schema:
        notes.clear()  # The elements show the length.
    if "default" in schema:
        notes.append(f"default `{json.dumps(schema['default'])}`")
    return _name_type(schema) + (f" ({', '.join(notes)})" if notes else "")


def _name_type(schema: Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "anyOf" in schema:
        return " or ".join(map(_render_type, schema["anyOf"]))
    if "enum" in schema or "const" in schema:
        return " or ".join(f"`{json.dumps(value)}`" for value in schema.get("enum") or [schema["const"]])
    if "prefixItems" in schema:
        return f"\\[{', '.join(map(_render_type, schema['prefixItems']))}\\]"
    if "items" in schema:
        return f"array of {_render_type(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map to {_render_type(schema['additionalProperties'])}"
    return _NAMED_PATTERNS.get(schema.get("pattern", "")) or schema.get("type", "any")


def _render_number(number: float) -> str:
    if number >= 2**16 and number == int(number) and int(number).bit_count() == 1:
        return f"2<sup>{int(number).bit_length() - 1}</sup>"
    if number != int(number):
        return f"{number:,}"
    digits = str(int(number))
    if number >= 10**9 and digits.rstrip("0") == "1":
        return f"10<sup>{len(digits) - 1}</sup>"
    return f"{int(number):,}"


def _render_table(titles: list[str], rows: list[list[str]]) -> str:
    lines = [f"| {' | '.join(' '.join(cell.split()) for cell in row)} |" for row in (titles, *rows)]
    return "\n".join([lines[0], "|---" * len(titles) + "|", *lines[1:]])
