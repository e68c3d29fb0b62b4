"""Evidence against a keeper: what its signature binds, and the step made again."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.chain.signing import sign
from sentinel_market.check import Verdict, VerdictKind
from sentinel_market.domain.messages import AggregateCommitment
from sentinel_market.domain.step_record import StageSum, gradient_set_digest
from sentinel_market.errors import ProtocolError
from sentinel_market.evidence import bundle_digest, pack, read_any, unpack
from sentinel_market.evidence.update import (
    KnownUpdate,
    UpdateBundle,
    describe_update,
    is_update,
    read_update_bundle,
    replay_update,
    write_update_bundle,
)
from sentinel_market.models.init import init_flat
from sentinel_market.models.optimizer import AdamWConfig
from sentinel_market.wire.tensors import pair_hash, tensor_hash
from tests.evidence.world import CONFIG, DOMAIN, JOB, KEYS, NUM_STAGES, SEAT, STEP

STAGE = 1
OPTIMIZER = AdamWConfig(learning_rate=0.003, min_learning_rate=0.0003, warmup_steps=2, total_steps=50)
WORD = b"w" * 32


def made(change: Callable[[torch.Tensor], torch.Tensor] = lambda weights: weights, **fields: Any) -> UpdateBundle:
    """A signed update whose new weights are ``change`` of the right ones."""
    before = init_flat(CONFIG, STAGE, NUM_STAGES, 1)
    generator = torch.Generator().manual_seed(5)
    sums = tuple(torch.randn(before.shape, generator=generator) for _ in range(2))
    m, v = torch.randn(before.shape, generator=generator) / 10, torch.rand(before.shape, generator=generator)
    entries = tuple(StageSum(2 + i, 9, 3, WORD, tensor_hash(one), ()) for i, one in enumerate(sums))
    blank = AggregateCommitment(JOB, STAGE, STEP, SEAT, *([WORD] * 5))
    bundle = UpdateBundle(
        domain=DOMAIN,
        model=CONFIG,
        num_stages=NUM_STAGES,
        rule="mean",
        optimizer=OPTIMIZER,
        commitment=sign(KEYS[0], DOMAIN, blank),
        entries=entries,
        sums=sums,
        m=m,
        v=v,
        weights=before,
        verdict=Verdict(VerdictKind.VIOLATION, "a test"),
    )
    after, *moments = bundle.remade
    new_state = pair_hash(*map(tensor_hash, moments))
    old_state = pair_hash(tensor_hash(m), tensor_hash(v))
    signed = (gradient_set_digest(entries), tensor_hash(before), tensor_hash(change(after)), old_state, new_state)
    message = AggregateCommitment(JOB, STAGE, STEP, SEAT, *signed)
    return replace(bundle, commitment=sign(KEYS[0], DOMAIN, message), **fields)


def verdict_of(bundle: UpdateBundle, **known: Any) -> VerdictKind:
    return replay_update(bundle, WORD, KnownUpdate(**known)).verdict.kind


def test_the_right_weights_clear_and_others_convict() -> None:
    assert verdict_of(made()) is VerdictKind.ACCEPT
    one_bit = made(lambda weights: torch.cat([weights[:1].nextafter(weights[:1] + 1), weights[1:]]))
    assert verdict_of(one_bit) is VerdictKind.VIOLATION
    assert verdict_of(made(lambda weights: weights * torch.nan)) is VerdictKind.VIOLATION


def test_wrong_moments_convict() -> None:
    bundle = made()
    signed = sign(KEYS[0], DOMAIN, replace(bundle.commitment.message, new_state=WORD))
    assert verdict_of(replace(bundle, commitment=signed)) is VerdictKind.VIOLATION


@pytest.mark.parametrize("value", [torch.inf, 1e30], ids=["the sum", "only the second moment"])
def test_sums_that_overflow_convict_nobody(value: float) -> None:
    bundle = made()
    sums = (torch.full_like(bundle.sums[0], value), bundle.sums[1])
    entries = tuple(
        replace(entry, gradient_hash=tensor_hash(one)) for entry, one in zip(bundle.entries, sums, strict=True)
    )
    message = replace(bundle.commitment.message, gradient_set=gradient_set_digest(entries))
    wild = replace(bundle, sums=sums, entries=entries, commitment=sign(KEYS[0], DOMAIN, message))
    assert verdict_of(wild) is VerdictKind.INCONCLUSIVE


def test_everything_is_bound_by_the_signature_of_the_accused() -> None:
    bundle = made(lambda weights: -weights)
    assert bundle.weights is not None
    other = bundle.m + 1
    for changes in (
        {"commitment": replace(bundle.commitment, signer=KEYS[1].address)},
        {"entries": bundle.entries[::-1]},
        {"m": other},
        {"weights": None},
        {"weights": bundle.weights[:-64]},
        {"num_stages": 1},
    ):
        result = replay_update(replace(bundle, **changes), WORD, KnownUpdate())
        assert not result.admissible, changes.keys()
        assert result.verdict.kind is VerdictKind.INCONCLUSIVE


def test_what_is_known_better_is_pinned() -> None:
    bundle = made(lambda weights: -weights)
    job = (CONFIG, NUM_STAGES, "mean", OPTIMIZER)
    assert verdict_of(bundle, domain=DOMAIN, signer=KEYS[0].address, job=job) is VerdictKind.VIOLATION
    for known in (
        {"domain": replace(DOMAIN, chain_id=1)},
        {"signer": KEYS[1].address},
        {"job": (*job[:2], "multi-krum", OPTIMIZER)},
        {"job": (*job[:3], replace(OPTIMIZER, learning_rate=0.1))},
    ):
        assert verdict_of(bundle, **known) is VerdictKind.INCONCLUSIVE, known


def test_a_bundle_survives_disk_and_tar(tmp_path: Path) -> None:
    bundle = made(lambda weights: -weights)
    hashed = write_update_bundle(tmp_path / "one", bundle, weights_directory=tmp_path / "weights")
    unpack(pack(tmp_path / "one", weights_directory=tmp_path / "weights"), tmp_path / "far" / "two")
    for directory in (tmp_path / "one", tmp_path / "far" / "two"):
        assert is_update(directory) and bundle_digest(directory) == hashed
        back = read_update_bundle(directory)
        result = replay_update(back, hashed, KnownUpdate())
        assert result.as_stated and result.admissible, result.lines()
        assert back.commitment == bundle.commitment and back.optimizer == OPTIMIZER
    assert f"by {SEAT}" in describe_update(back)[0] and "slots 2, 3" in describe_update(back)[1]
    with pytest.raises(ProtocolError, match="BAD_AGGREGATE"):
        read_any(tmp_path / "one")


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("kind", "BAD_COMPUTE"),
        ("sums", []),
        ("sums", [[2, 9, 0, "", ""]]),
        ("files", {}),
        ("weights", "00" * 32),
        ("rule", "best"),
        ("signer", 5),
        ("m", "../../x"),
        ("optimizer", {"learning_rate": "nan"}),
        ("message", {}),
    ],
)
def test_odd_manifests_are_refused(tmp_path: Path, key: str, value: object) -> None:
    write_update_bundle(tmp_path, made())
    manifest = json.loads((tmp_path / "manifest.json").read_text())
    (tmp_path / "manifest.json").write_text(json.dumps({**manifest, key: value}))
    with pytest.raises(ProtocolError):
        read_update_bundle(tmp_path)
