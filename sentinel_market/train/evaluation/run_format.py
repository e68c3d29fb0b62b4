"""Applies the options in a result's `run.json`, such as `--map` and `--prompt`, to `evaluate` and `generate`.

Training on new data does not apply them, and gets a warning instead.
"""

import logging
import shlex
from collections.abc import Sequence
from contextlib import suppress

from sentinel_market.train.data.errors import DropRowError
from sentinel_market.train.data.loading.rows import Row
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
    omitted = _find_omitted(options, run)
    # A template would override the column that the user's map names for its field.
    replaced = {name: value for name, value in omitted.items() if name in own_map.main.values()}
    inherited = {name: value for name, value in omitted.items() if name not in replaced}
    notes = [f"Your --map replaces the run's {_format_flags(replaced)}; add that to keep it."] if replaced else []
    if not inherited:
        return own_map, notes

    flags = _format_flags(inherited)
    with suppress(ConfigError):  # The run's options may contradict the user's.
        combined_map = _parse(given | inherited)
        if any(_has_columns(row, combined_map) for row in rows):
            return combined_map, [*notes, f"The rows are read as in training, with {flags}."]
    return own_map, [*notes, f"The run's {flags} does not fit these rows, so they are read without it."]


def check_repeated_format(options: TrainOptions, earlier: RunSources) -> list[str]:
    """Return a warning if a run on new data omits the `--map`, `--prompt` or `--completion` of the run it builds on."""
    omitted = _find_omitted(options, earlier)
    if not omitted:
        return []
    return [
        f"The earlier run had {_format_flags(omitted)}, which new data does not inherit. Repeat that if it applies."
    ]


def _find_omitted(options: TrainOptions, run: RunSources) -> dict[str, str]:
    """Return the run's map and templates for which the options have no value."""
    values = {"map": run.map, "prompt": run.prompt, "completion": run.completion}
    return {name: value for name, value in values.items() if value and not getattr(options, name)}


def _format_flags(values: dict[str, str]) -> str:
    return " ".join(f"--{name} {shorten(shlex.quote(value))}" for name, value in values.items())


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
