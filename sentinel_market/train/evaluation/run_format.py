"""Applies the options in a result's `run.json`, such as `--map` and `--prompt`, to `evaluate` and `generate`."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Sequence
from contextlib import suppress

from sentinel_market.train.data.errors import DropRowError
from sentinel_market.train.data.loading.files import Row
from sentinel_market.train.data.parsing.columns import ColumnMap, flatten_openai_input
from sentinel_market.train.data.parsing.field_templates import FieldTemplate
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.record import RunSources
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import shorten

log = logging.getLogger(__name__)


def choose_column_map(rows: Sequence[Row], options: TrainOptions, run: RunSources) -> tuple[ColumnMap, list[str]]:
    """Return how to read a dataset that begins with these rows, and a note on the run's options if it has any.

    The run's options fill in what the user has not given, unless the rows lack the columns that they name.

    Raises:
        ConfigError: The user's own map or template is not valid.
    """
    given = {"map": options.map, "prompt": options.prompt, "completion": options.completion}
    own_map = _parse(given)
    inherited = {}
    for name, value in (("map", run.map), ("prompt", run.prompt), ("completion", run.completion)):
        # A template would override the column that the user's map names for its field.
        if value and not given[name] and name not in own_map.main.values():
            inherited[name] = value
    if not inherited:
        return own_map, []

    flags = shorten(" ".join(f"--{name} {shlex.quote(value)}" for name, value in inherited.items()))
    with suppress(ConfigError):  # The run's options may contradict the user's.
        combined_map = _parse(given | inherited)
        if any(_has_columns(row, combined_map) for row in rows):
            return combined_map, [f"The rows are read as in training, with {flags}."]
    return own_map, [f"The run's {flags} does not fit these rows, so they are read without it."]


def _parse(values: dict[str, str]) -> ColumnMap:
    return ColumnMap.parse(values["map"], prompt=values["prompt"], completion=values["completion"])


def _has_columns(row: Row, column_map: ColumnMap) -> bool:
    try:
        return bool(column_map.get_layout(column_map.select(flatten_openai_input(row))))
    except DropRowError:
        return False


def read_max_tokens(run: RunSources) -> int | None:
    """Return the run's `--max-tokens`, if it had a valid one."""
    limit = run.options.get("max_tokens")
    return limit if type(limit) is int and limit > 0 else None


def apply_prompt_template(prompt: str, run: RunSources) -> str:
    """Put a prompt into the run's `--prompt` template, unless the prompt already has the template's text.

    One prompt cannot fill a template of several columns. It then stays as it is, and a warning shows the template.

    Raises:
        ConfigError: The run's template is not valid.
    """
    if not run.prompt:
        return prompt
    pieces = FieldTemplate.parse("--prompt", run.prompt).pieces
    if _has_template_text(prompt, pieces):
        return prompt
    if sum(bool(name) for _, name, _ in pieces) > 1:
        log.warning("The model was trained on prompts of the form '%s'; write yours alike.", shorten(run.prompt))
        return prompt
    return "".join(literal + (prompt if name else "") for literal, name, _ in pieces)


def _has_template_text(prompt: str, pieces: Sequence[tuple[str, str, str | None]]) -> bool:
    """Return whether a prompt begins and ends as the template does, and has its other literal texts in order."""
    literals = [""]
    for literal, name, _ in pieces:
        literals[-1] += literal
        if name:
            literals.append("")
    rest = prompt
    for literal in filter(None, literals):
        _, found, rest = rest.partition(literal)
        if not found:
            return False
    return prompt.startswith(literals[0]) and prompt.endswith(literals[-1])
