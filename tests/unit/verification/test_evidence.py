"""Evidence is read only if it is exactly what the worker has signed."""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import replace

import pytest
import safetensors.torch
import torch

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.tensors import save_tensors
from sentinel_market.protocol.messages import ClaimDigests
from sentinel_market.utils.errors import MalformedError
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim, digest_claim
from sentinel_market.verification.evidence import decode_evidence, encode_evidence
from sentinel_market.verification.rules import require_signed_claim
from tests.unit.support import HonestReplica

CLASS_ID = "c1" * 32


@pytest.fixture(scope="module")
def job(lora: ModelSection) -> HonestReplica:
    return HonestReplica(lora, 3, bits=4)


def read_signed(data: bytes, model: StageModel, signed: ClaimDigests, config: TrainingConfig) -> StepClaim:
    claim = decode_evidence(data, model, config)
    require_signed_claim(model, claim, signed, config=config, class_id=CLASS_ID)
    return claim


@pytest.mark.parametrize("stage", range(3))
def test_an_accuser_can_change_or_remove_no_tensor(job: HonestReplica, stage: int) -> None:
    model, claim = job.stages[stage], job.claims()[stage]
    signed = digest_claim(model, claim, job.config, class_id=CLASS_ID)
    assert audit_claim(model, read_signed(encode_evidence(claim), model, signed, job.config), job.config).passed
    tensors = safetensors.torch.load(encode_evidence(claim))
    for name in tensors:
        changed = tensors[name].flip(0) if tensors[name].ndim else tensors[name] * 2
        removed = {other: tensor for other, tensor in tensors.items() if other != name}
        for forged in (tensors | {name: changed}, removed):
            with pytest.raises(MalformedError):
                read_signed(save_tensors(forged), model, signed, job.config)


def test_honest_work_is_not_judged_under_other_settings_or_as_another_stage(lora: ModelSection) -> None:
    job = HonestReplica(lora, 4)
    claim = job.claims()[1]
    signed = digest_claim(job.stages[1], claim, job.config, class_id=CLASS_ID)
    for model, config in ((job.stages[2], job.config), (job.stages[1], replace(job.config, max_grad_norm=1e-3))):
        with pytest.raises(MalformedError, match="setup"):
            read_signed(encode_evidence(claim), model, signed, config)


@pytest.mark.parametrize(
    "change",
    [
        {"batch.tokens.0": torch.full((2, 16), 272)},
        {"batch.tokens.0": torch.full((2, 16), -(2**63))},
        {"batch.tokens.0": torch.zeros(0, 2**40, dtype=torch.int64)},
        {"batch.targets.0": torch.full((2, 16), -100)},
        {"batch.targets.0": torch.full((2, 16), -1)},
        {"batch.num_targets": torch.tensor(0)},
        {"received.activation.0": torch.full((2, 16, 32), torch.nan)},
        {"sent.input_gradient.0": torch.full((2, 16, 32), torch.inf)},
        {"losses.losses.0": torch.ones(3)},
        {"unknown": torch.ones(1)},
    ],
)
def test_hostile_evidence_is_refused_before_any_computation(
    job: HonestReplica, change: dict[str, torch.Tensor]
) -> None:
    claim = job.claims()[1]
    tensors = safetensors.torch.load(encode_evidence(claim))
    for name, tensor in change.items():
        fits = tensor.shape[:2] == (2, 16)
        tensors[name] = tensor[:, : tensors[name].shape[1]] if fits else tensor
    with pytest.raises(MalformedError):
        decode_evidence(save_tensors(tensors), job.stages[1], job.config)


def test_evidence_cannot_hold_more_work_than_a_step(job: HonestReplica) -> None:
    claim = job.claims()[0]
    batch = replace(claim.batch, microbatches=claim.batch.microbatches * 2, num_targets=64)
    doubled = replace(claim, batch=batch, update=replace(claim.update, outputs=claim.update.outputs * 2))
    with pytest.raises(MalformedError, match="1 to 4 sequences"):
        decode_evidence(encode_evidence(doubled), job.stages[0], job.config)


@pytest.mark.slow
def test_a_damaged_file_is_malformed_or_holds_the_same_step(job: HonestReplica) -> None:
    model, claim = job.stages[1], job.claims()[1]
    signed = digest_claim(model, claim, job.config, class_id=CLASS_ID)
    data = encode_evidence(claim)
    generator = random.Random(0)
    files = [b"", b'"' * 2**20, data[:-1], data + b"0"]
    for _ in range(500):
        damaged = bytearray(data)
        damaged[generator.randrange(2000)] = generator.choice(b'0123456789,[]"FIU')
        files.append(bytes(damaged))
    for file in files:
        with suppress(MalformedError):
            assert encode_evidence(read_signed(file, model, signed, job.config)) == data


def test_equal_settings_have_the_same_digest(job: HonestReplica) -> None:
    model, claim = job.stages[0], job.claims()[0]
    with_int, with_float = (replace(job.config, max_grad_norm=bound) for bound in (1, 1.0))
    assert len({digest_claim(model, claim, config, class_id=CLASS_ID) for config in (with_int, with_float)}) == 1


def test_evidence_cannot_carry_a_tensor_that_no_digest_binds(job: HonestReplica) -> None:
    tensors = safetensors.torch.load(encode_evidence(job.claims()[1]))
    tensors["scales"] = tensors["gradient.scales"]
    with pytest.raises(MalformedError):
        decode_evidence(save_tensors(tensors), job.stages[1], job.config)
