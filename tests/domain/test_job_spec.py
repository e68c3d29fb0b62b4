"""The job file: round trip, all problems at once, hostile canonical forms."""

from __future__ import annotations

import dataclasses
import json
from decimal import Decimal
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sentinel_market.check.audit import audit_share_ppm, spot_check_share_ppm
from sentinel_market.check.policy import POLICIES as ENGINE_POLICIES
from sentinel_market.check.policy import Policy
from sentinel_market.check.robust import RULES
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.domain.amounts import canonical_real, format_amount, parse_amount
from sentinel_market.domain.ids import BACKWARD, FORWARD
from sentinel_market.domain.job_checks import AGGREGATIONS, MAX_EVIDENCE_BYTES, MIB, POLICIES
from sentinel_market.domain.job_settings import SECTIONS
from sentinel_market.domain.job_spec import MAX_SPEC_BYTES, JobSpec, fields_of, parse_job, template
from sentinel_market.errors import JobSpecError
from sentinel_market.evidence.gradient import MAX_BUNDLE_BYTES
from tests.support.models import job_file
from verifier.links.message_sizes import SEAT_MESSAGE_BYTES


def problems(text: str) -> list[str]:
    with pytest.raises(JobSpecError) as caught:
        parse_job(text)
    return caught.value.problems


def test_template_parses_and_round_trips() -> None:
    spec = parse_job(job_file(name="mine", training__steps=50, market__budget="80"))
    assert (spec.name, spec.training.steps, spec.market.budget) == ("mine", 50, 80 * 10**18)
    assert spec.training.learning_rate == "0.003"
    again = JobSpec.from_canonical(spec.canonical_json())
    assert again == spec
    assert again.digest() == spec.digest() and len(spec.digest()) == 32


def test_template_refuses_unknown_overrides() -> None:
    with pytest.raises(KeyError, match="training__step"):
        job_file(training__step=3)


def test_every_setting_changes_the_digest() -> None:
    base = parse_job(job_file())
    seen = {base.digest()}
    for key, cls in SECTIONS.items():
        for item in dataclasses.fields(cls):
            value = getattr(getattr(base, key), item.name)
            changed = not value if isinstance(value, bool) else value + 1 if isinstance(value, int) else value + "1"
            section = dataclasses.replace(getattr(base, key), **{item.name: changed})
            seen.add(dataclasses.replace(base, **{key: section}).digest())
    assert len(seen) == 1 + sum(len(dataclasses.fields(cls)) for cls in SECTIONS.values())


def test_all_problems_are_reported_at_once() -> None:
    text = (
        job_file(model__method="qlora", parallelism__stages=9, parallelism__replicas=0)
        .replace('policy = "screen+confirm+audit"', 'policy = "papr"\nauditppm = 3')
        .replace('aggregation = "mean"', 'aggregation = "median"')
        .replace('budget = "500"', "budget = 5")
        .replace("quorum = 3", "quorum = 5")
        .replace("lora_rank = 16", 'dtype = "bf16"\nlora_rank = 16')
    )
    found = "\n".join(problems(text))
    for part in (
        "model.method = 'qlora' is not known; available: lora, full",
        "parallelism.stages = 9 is more than model.num_layers = 4",
        "parallelism.replicas: 0 must be from 1",
        "verification.auditppm is not a setting; did you mean audit_ppm?",
        "policy = 'papr' is not known; available: none, screen, screen+confirm, screen+confirm+audit",
        "aggregation = 'median' is not known; available: mean, trimmed-mean, centred-clipping, multi-krum",
        "market.budget: 5 must be an amount of tokens in quotes",
        "seats.quorum = 5 is more than seats.num = 4",
        "model.dtype = 'bf16': tensors are float32 in this version",
    ):
        assert part in found


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("seed = 0", "seed = -1", "seed: -1 must be from 0"),
        ("seed = 0", "seed = true", "seed: True must be a whole number"),
        ("seed = 0", 'device = "cuda"\nseed = 0', "chooses its own, with --device"),
        ("learning_rate = 0.003", "learning_rate = nan", "not a finite number"),
        ("learning_rate = 0.003", "learning_rate = 1e-400", "too many digits"),
        ("learning_rate = 0.003", "learning_rate = [1]", "must be a number"),
        ("min_learning_rate = 0", "min_learning_rate = 1", "is above training.learning_rate"),
        ('digest = ""', 'digest = "../x"', "model.digest = '../x' must be 64 lower-case hex digits"),
        ("epoch_steps = 50", "epoch_steps = 601", "more than training.steps"),
        ("num = 4", "num = 5", "must be more than two thirds"),
        ('budget = "500"', 'budget = "1e3"', "is not an amount"),
        ('budget = "500"', 'budget = "0"', "market.budget must be above 0"),
        ('budget = "500"', 'budget = "0.0000000000000000001"', "finer than one base unit"),
        ("audit_ppm = 10000", "audit_ppm = 0", "needs audit_ppm and warmup_audit_ppm above 0"),
        ('policy = "screen+confirm+audit"', 'policy = "none"', "draws no audits"),
        ("[model]", "[modell]", "modell is not a setting; did you mean model?"),
        ("[model]", "[[model]]", "model must be a table"),
        ("[model]", "[model", "not TOML"),
        ('name = "my-model"', 'name = "a/b"', "name: 'a/b' must be"),
        ("planned_seconds = 3600", "planned_seconds = 7776001", "planned_seconds: 7776001 must be from 1 to 7776000"),
        ("steps = 600", "steps = 1000001", "training.steps: 1000001 must be from 1 to 1000000"),
        ("replicas = 3", "replicas = 257", "parallelism.replicas: 257 must be from 1 to 256"),
        ('budget = "500"', 'budget = "79228162515"', "must be from 0 to 79228162514264337593543950335"),
    ],
)
def test_bad_settings_are_named(old: str, new: str, expected: str) -> None:
    text = job_file()
    assert old in text
    assert expected in "\n".join(problems(text.replace(old, new, 1)))


BILLION = {
    "model__dim": 2048,
    "model__num_layers": 16,
    "model__layer_weights": 2048 * (4 * 2048 + 3 * 7168),
    "model__layer_trained": 2048 * (4 * 2048 + 3 * 7168),
    "model__seq_len": 1024,
    "parallelism__stages": 16,
    "training__microbatch_size": 6,
    "training__epoch_steps": 600,
}
"""A model of a billion parameters, cut as finely as can be."""


def test_a_job_of_too_many_is_refused() -> None:
    text = job_file(model__num_layers=64, parallelism__stages=64, parallelism__replicas=22)
    assert problems(text) == ["stages x replicas x seats.num = 5632 is more than 4096: lower one of them"]


def test_a_model_that_cannot_travel_is_refused() -> None:
    whole = 4 * parse_job(job_file(**BILLION)).model.trained_in_stage(16) // MIB
    assert problems(job_file(**{**BILLION, "parallelism__stages": 4})) == [
        "parallelism.stages = 4: the largest stage has 930 MiB of weights, and 240 can travel; take more stages, fewer "
        "replicas or a smaller model"
    ]
    [problem] = problems(job_file(**BILLION, parallelism__replicas=5))
    assert f"has {whole} MiB of weights, and 222 can travel" in problem
    [problem] = problems(job_file(**{**BILLION, "training__microbatch_size": 7}))
    assert problem.startswith("training.microbatch_size = 7: a microbatch has 56 MiB of activations, and 49 can travel")


def test_what_can_travel_is_what_seats_and_coordinator_take() -> None:
    assert MAX_EVIDENCE_BYTES == MAX_BUNDLE_BYTES < SEAT_MESSAGE_BYTES
    [blob] = [one.default for one in dataclasses.fields(CoordinatorSettings) if one.name == "max_blob_bytes"]
    assert blob > MAX_EVIDENCE_BYTES


def test_a_huge_file_is_refused() -> None:
    assert "larger than" in problems("#" * (MAX_SPEC_BYTES + 1))[0]


def test_policy_without_audits_needs_no_shares() -> None:
    lines = [line for line in job_file().splitlines() if "audit_ppm" not in line]
    spec = parse_job("\n".join(lines).replace("screen+confirm+audit", "none", 1))
    assert (spec.verification.audit_ppm, spec.audit_ppm(0)) == (0, 0)
    with pytest.raises(JobSpecError, match="papr"):
        parse_job(job_file().replace("screen+confirm+audit", "papr", 1))


@pytest.mark.parametrize("rule", ["mean", "trimmed-mean", "centred-clipping", "multi-krum"])
def test_every_aggregation_rule_is_known_to_the_engine(rule: str) -> None:
    text = job_file().replace('aggregation = "mean"', f'aggregation = "{rule}"')
    assert parse_job(text).verification.aggregation == rule
    assert rule in RULES and len(RULES) == len(AGGREGATIONS)
    assert POLICIES == ENGINE_POLICIES


@pytest.mark.parametrize("stages", [1, 2, 4, 8])
@pytest.mark.parametrize("warm", [False, True])
def test_the_quote_and_the_engine_draw_the_same_shares(stages: int, warm: bool) -> None:
    spec = parse_job(job_file(parallelism__stages=stages, model__num_layers=stages))
    step = 0 if warm else spec.training.steps - 1
    assert spec.audit_ppm(step) == audit_share_ppm(Policy(), in_warmup=warm) == (100_000 if warm else 10_000)
    for stage, direction in ((0, FORWARD), (stages - 1, BACKWARD)):
        drawn = spot_check_share_ppm(Policy(), stage=stage, num_stages=stages, directions=(direction,), in_warmup=warm)
        assert drawn == spec.spot_check_ppm(step)


def test_only_a_complete_job_is_taken_from_others() -> None:
    assert parse_job(job_file()).checked().is_complete
    with pytest.raises(JobSpecError, match="lacks the sizes of its model or the digest of its data"):
        parse_job(template()).checked()


def test_only_the_canonical_bytes_are_accepted() -> None:
    data = parse_job(job_file()).canonical_json()
    tree = json.loads(data)
    hostile = [
        b"",
        b"null",
        b"[" * 10_000,
        data + b" ",
        json.dumps(tree).encode(),
        data.replace(b'"seed":0', b'"seed":0,"seed":0'),
        data.replace(b'"seed":0', b'"seed":0.0'),
        data.replace(b'"seed":0', b'"seed":false'),
        data.replace(b'"seed":0', b'"seed":' + b"9" * 5000),
        data.replace(b'"version":3', b'"version":1'),
        data.replace(b'"0.003"', b'"0.0030"'),
        data.replace(b'"0.003"', b"0.003"),
        data.replace(b'"0.003"', b'"3E-3"'),
        data.replace(b'"500000000000000000000"', b'"0500000000000000000000"'),
        data.replace(b'"policy":"screen+confirm+audit"', b'"policy":"papr"'),
        data.replace(b'"method":"full",', b""),
        b"\xff" + data,
        b" " * (MAX_SPEC_BYTES + 1),
    ]
    for bad in hostile:
        with pytest.raises(JobSpecError):
            JobSpec.from_canonical(bad)


@given(st.decimals(allow_nan=False, allow_infinity=False, places=8, min_value=-(10**9), max_value=10**9))
@settings(max_examples=100)
def test_canonical_reals_keep_the_value_and_are_fixed_points(value: Decimal) -> None:
    text = canonical_real(value)
    assert Decimal(text) == value and canonical_real(text) == text
    assert "E" not in text and not (text.endswith("0") and "." in text) and text != "-0"


@given(st.integers(0, 2**128), st.integers(0, 18))
@settings(max_examples=100)
def test_amounts_round_trip(amount: int, decimals: int) -> None:
    assert parse_amount(format_amount(amount, decimals), decimals) == amount


def test_every_setting_is_in_the_document() -> None:
    text = Path("docs/job-file.md").read_text(encoding="utf-8")
    for key, cls in [("", JobSpec), *SECTIONS.items()]:
        assert not key or f"## [{key}]" in text
        for row in fields_of(cls):
            assert f"`{row['name']}`" in text, row["name"]
            assert row["doc"] in text, row["name"]
