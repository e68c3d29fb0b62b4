"""The job file: what all parties of a job agree on, parsed from TOML, checked as a whole, and digested.

A ``JobSpec`` holds no floats: real-valued settings are decimal strings in one canonical form, amounts are
integers of the token's base units. ``digest()``, SHA-256 of the canonical JSON, is the ``specDigest`` on
chain.

The settings themselves stand in ``job_settings``, what must hold between them in ``job_checks``.
"""

from __future__ import annotations

import dataclasses
import difflib
import hashlib
import json
import re
import tomllib
from collections.abc import Mapping
from dataclasses import MISSING, dataclass
from decimal import Decimal
from typing import Any, Final

from sentinel_market.domain.amounts import canonical_real, parse_amount
from sentinel_market.domain.job_checks import contradictions, quoted, take_planned, too_large
from sentinel_market.domain.job_settings import (
    MAX_UINT96,
    PPM,
    SECTIONS,
    DataSection,
    MarketSection,
    ModelSection,
    ParallelismSection,
    SeatsSection,
    StartSection,
    TrainingSection,
    VerificationSection,
    integer,
    text,
)
from sentinel_market.errors import JobSpecError

SPEC_VERSION: Final = 3
MAX_SPEC_BYTES: Final = 64 * 1024
"""Size limit of a job file and of its canonical form, in bytes."""


@dataclass(frozen=True, kw_only=True, slots=True)
class JobSpec:
    """One training job as all parties see it. Build with ``parse_job`` or ``JobSpec.from_canonical``."""

    name: str = text("name of the job: letters, digits, space, dot, dash", example="my-model")
    seed: int = integer("seed of weights, data order, draws", 0, 2**63 - 1, example=0)
    model: ModelSection
    data: DataSection
    training: TrainingSection
    parallelism: ParallelismSection
    seats: SeatsSection
    verification: VerificationSection
    market: MarketSection
    start: StartSection = dataclasses.field(default_factory=StartSection)

    def canonical_json(self) -> bytes:
        """UTF-8 JSON: sorted keys, no spaces, amounts as decimal strings of base units."""
        tree: dict[str, Any] = {"version": SPEC_VERSION, "name": self.name, "seed": self.seed}
        for key, cls in SECTIONS.items():
            section = getattr(self, key)
            tree[key] = {
                item.name: str(getattr(section, item.name))
                if item.metadata["kind"] == "amount"
                else getattr(section, item.name)
                for item in dataclasses.fields(cls)
            }
        return json.dumps(tree, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode("ascii")

    def digest(self) -> bytes:
        """32 bytes: SHA-256 of ``canonical_json()``; the ``specDigest`` on chain."""
        return hashlib.sha256(self.canonical_json()).digest()

    @classmethod
    def from_canonical(cls, data: bytes) -> JobSpec:
        """Read ``canonical_json()`` back. Refuses anything that is not byte for byte the canonical form."""
        if len(data) > MAX_SPEC_BYTES:
            raise JobSpecError([f"the job spec has {len(data)} bytes, the limit is {MAX_SPEC_BYTES}"])
        try:
            tree = json.loads(data.decode("ascii"), parse_float=Decimal, parse_constant=Decimal)
        except (ValueError, ArithmeticError, RecursionError) as error:
            raise JobSpecError([f"the job spec is not canonical JSON: {error}"]) from None
        if not isinstance(tree, dict) or tree.pop("version", None) != SPEC_VERSION:
            raise JobSpecError([f"the job spec is not of version {SPEC_VERSION}"])
        spec = _build(tree, _Reader(canonical=True))
        if spec.canonical_json() != data:
            raise JobSpecError(["the job spec is not in canonical form: same content, other bytes"])
        if not spec.is_complete:
            raise JobSpecError(["the job spec lacks the sizes of its model or the digest of its data"])
        return spec

    @property
    def is_complete(self) -> bool:
        """Whether the generated settings are filled in. Only such a job has a price, and can be posted."""
        m = self.model
        return all((m.seq_len, m.dim, m.num_layers, m.vocab_size, m.layer_weights, self.data.digest))

    @property
    def step_tokens(self) -> int:
        """Positions of text in one step, padding included."""
        return self.training.microbatches * self.training.microbatch_size * self.model.seq_len

    def checked(self) -> JobSpec:
        """A complete spec that was changed by code, as the other parties will read it. Raises JobSpecError."""
        return self.from_canonical(self.canonical_json())

    def audit_ppm(self, step: int) -> int:
        """Share of answers audited in ``step``, in parts per million."""
        section = self.verification
        return section.warmup_audit_ppm if step < section.warmup_steps else section.audit_ppm

    def spot_check_ppm(self, step: int) -> int:
        """Share of the first stage's forwards and of the last stage's answers of which one sequence is recomputed: all
        other stages build on them, so it is the audit share times their number, up to six."""
        stages = self.parallelism.stages
        return min(PPM, self.audit_ppm(step) * min(6, stages)) if stages > 1 else 0


# ----------------------------------------------------------------------------------------------------------
# Reading


class _Reader:
    """Turns raw values into fields and collects every problem found."""

    def __init__(self, *, canonical: bool, decimals: int | None = None) -> None:
        self.problems: list[str] = []
        self.canonical = canonical
        self.decimals = decimals

    def table(self, raw: Mapping[str, Any], fields: tuple[dataclasses.Field[Any], ...], prefix: str) -> dict[str, Any]:
        known = [item.name for item in fields]
        self.unknown(raw, known, prefix)
        values: dict[str, Any] = {}
        for item in fields:
            name = f"{prefix}{item.name}"
            if item.name in raw:
                try:
                    values[item.name] = self.value(raw[item.name], item.metadata)
                except ValueError as error:
                    self.problems.append(f"{name}: {error}")
            elif item.default is MISSING or self.canonical:
                self.problems.append(f"{name} is missing: {item.metadata['doc']}")
            else:
                values[item.name] = item.default
        return values

    def unknown(self, raw: Mapping[str, Any], known: list[str], prefix: str) -> None:
        for key in raw:
            if key not in known:
                shown = key if len(key) <= 40 else key[:40] + "..."
                near = difflib.get_close_matches(key[:64], known, 1, 0.5)
                hint = f"; did you mean {near[0]}?" if near else f"; known here: {', '.join(known)}"
                self.problems.append(f"{prefix}{shown} is not a setting{hint}")

    def value(self, raw: Any, meta: Mapping[str, Any]) -> Any:
        kind = meta["kind"]
        if kind == "int":
            if not isinstance(raw, int) or isinstance(raw, bool):
                raise ValueError(f"{quoted(raw)} must be a whole number")
            return _within(raw, meta)
        if kind == "flag":
            if not isinstance(raw, bool):
                raise ValueError(f"{quoted(raw)} must be true or false")
            return raw
        if kind == "text":
            if not isinstance(raw, str):
                raise ValueError(f"{quoted(raw)} must be a text in quotes")
            if len(raw) > meta["high"] or (meta.get("printable", True) and not raw.isprintable()):
                raise ValueError(f"must be at most {meta['high']} printable characters")
            return raw
        if kind == "real":
            return self.real(raw, meta)
        return self.amount(raw, meta)

    def real(self, raw: Any, meta: Mapping[str, Any]) -> str:
        accepted = (str,) if self.canonical else (str, int, Decimal)
        if not isinstance(raw, accepted) or isinstance(raw, bool):
            raise ValueError(f"{quoted(raw)} must be a number")
        number = canonical_real(raw)
        if not Decimal(meta["low"]) <= Decimal(number) <= Decimal(meta["high"]):
            raise ValueError(f"{number} must be from {meta['low']} to {meta['high']}")
        return number

    def amount(self, raw: Any, meta: Mapping[str, Any]) -> int:
        if not isinstance(raw, str):
            raise ValueError(f'{quoted(raw)} must be an amount of tokens in quotes, such as "12.5"')
        if self.canonical:
            if not re.fullmatch(r"0|[1-9]\d{0,38}", raw, re.ASCII):
                raise ValueError(f"{quoted(raw)} must be a whole number of base units")
            return _within(int(raw), meta)
        return _within(parse_amount(raw, self.decimals), meta)


def _within(value: int, meta: Mapping[str, Any]) -> int:
    if not meta["low"] <= value <= meta["high"]:
        shown = str(value) if abs(value) <= MAX_UINT96 else "this number"
        raise ValueError(f"{shown} must be from {meta['low']} to {meta['high']}")
    return value


def _build(tree: Mapping[str, Any], reader: _Reader) -> JobSpec:
    own = tuple(item for item in dataclasses.fields(JobSpec) if item.metadata)
    top = {key: value for key, value in tree.items() if key not in SECTIONS}
    names = [item.name for item in own]
    reader.unknown(top, [*names, *SECTIONS], "")
    values = reader.table({key: value for key, value in top.items() if key in names}, own, "")
    sections: dict[str, dict[str, Any]] = {}
    for key, cls in SECTIONS.items():
        raw = tree.get(key, {})
        if isinstance(raw, dict):
            sections[key] = reader.table(raw, dataclasses.fields(cls), f"{key}.")
            _defaults_that_depend(key, raw, sections[key])
        else:
            reader.problems.append(f"{key} must be a table: [{key}]")
            sections[key] = {}
    reader.problems += contradictions({"": values, **sections})
    if reader.problems:
        raise JobSpecError(reader.problems)
    built = {key: SECTIONS[key](**value) for key, value in sections.items()}
    spec = JobSpec(**values, **built)
    if problems := list(too_large(spec.model, spec.training, spec.parallelism)):
        raise JobSpecError(problems)
    return spec


def _defaults_that_depend(key: str, raw: Mapping[str, Any], values: dict[str, Any]) -> None:
    """Defaults that follow from another setting, applied only where the file is silent."""
    if key == "verification" and not str(values.get("policy", "+audit")).endswith("+audit"):
        for share in ("audit_ppm", "warmup_audit_ppm"):
            if share not in raw:
                values[share] = 0


def checked_model(raw: Mapping[str, Any]) -> ModelSection:
    """The section ``model`` by itself, as evidence states it. Raises JobSpecError."""
    reader = _Reader(canonical=True)
    values = reader.table(raw, dataclasses.fields(ModelSection), "model.")
    if problems := reader.problems + contradictions({"model": values}):
        raise JobSpecError(problems)
    return ModelSection(**values)


def parse_job(toml_text: str, *, decimals: int | None = None) -> JobSpec:
    """Read a job file. ``JobSpecError.problems`` lists everything that is wrong, not only the first.

    ``decimals`` is the number of decimals of the token in which the file states amounts; that of the network if None.
    """
    if len(toml_text.encode("utf-8", "replace")) > MAX_SPEC_BYTES:
        raise JobSpecError([f"the job file is larger than {MAX_SPEC_BYTES} bytes"])
    try:
        tree = tomllib.loads(toml_text, parse_float=Decimal)
    except (tomllib.TOMLDecodeError, ArithmeticError, RecursionError, ValueError) as error:
        raise JobSpecError([f"the job file is not TOML: {error}"]) from None
    reader = _Reader(canonical=False, decimals=decimals)
    reader.problems += take_planned(tree)
    return _build(tree, reader)


# ----------------------------------------------------------------------------------------------------------
# Writing


def fields_of(section: type[Any]) -> list[dict[str, Any]]:
    """Name, kind, doc, default and bounds of each setting of a section, for documents and templates."""
    rows = []
    for item in dataclasses.fields(section):
        if item.metadata:
            default = None if item.default is MISSING else item.default
            rows.append({"name": item.name, "default": default, **item.metadata})
    return rows


def template(**overrides: Any) -> str:
    """The commented TOML of ``sentinel job init``: parses as it is.

    Overrides are named ``name``, ``seed`` or ``<section>__<setting>``, as they stand in the TOML:
    ``template(name="mine", training__steps=50, market__budget="80")``. Unknown names raise ``KeyError``.
    """
    left = dict(overrides)
    lines = [
        "# A training job for Sentinel Market. `sentinel job quote FILE` checks it and prints its price.",
        "",
    ]
    lines += [_template_line(row, left, "") for row in fields_of(JobSpec)]
    for key, cls in SECTIONS.items():
        rows = [row for row in fields_of(cls) if not row.get("generated") or f"{key}__{row['name']}" in left]
        if rows:
            lines += ["", f"[{key}]" + ("  # amounts are decimal strings of whole tokens" if key == "market" else "")]
        lines += [_template_line(row, left, f"{key}__") for row in rows]
    if left:
        raise KeyError(f"no such setting: {', '.join(sorted(left))}")
    return "\n".join(lines) + "\n"


def _template_line(row: Mapping[str, Any], overrides: dict[str, Any], prefix: str) -> str:
    value = overrides.pop(prefix + row["name"], row["default"] if row.get("example") is None else row["example"])
    if row["kind"] == "flag":
        written = "true" if value else "false"
    elif row["kind"] in ("int", "real"):
        written = str(value)
    else:
        written = json.dumps(str(value))
    return f"{row['name']} = {written}".ljust(34) + f"  # {row['doc']}"
