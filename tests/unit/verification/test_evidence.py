"""Evidence is read only if it is exactly what the worker has signed."""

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
from sentinel_market.verification.claims import StepClaim, digest_claim
from sentinel_market.verification.evidence import decode_evidence, encode_evidence
from sentinel_market.verification.qualifying import equals_replay
from sentinel_market.verification.rules import require_signed_claim
from tests.unit.verification.support import Job

CLASS_ID = "c1" * 32


@pytest.fixture(scope="module")
def job(lora: ModelSection) -> Job:
    return Job(lora, 3, bits=4)


def read_signed(data: bytes, model: StageModel, signed: ClaimDigests, config: TrainingConfig) -> StepClaim:
    claim = decode_evidence(data, model, config)
    require_signed_claim(model, claim, signed, config=config, class_id=CLASS_ID)
    return claim


@pytest.mark.parametrize("stage", range(3))
def test_an_accuser_can_change_or_remove_no_tensor(job: Job, stage: int) -> None:
    model, claim = job.stages[stage], job.claim(stage)
    signed = digest_claim(model, claim, job.config, class_id=CLASS_ID)
    assert equals_replay(model, read_signed(encode_evidence(claim), model, signed, job.config), job.config)
    tensors = safetensors.torch.load(encode_evidence(claim))
    for name in tensors:
        changed = tensors[name].flip(0) if tensors[name].numel() > 1 else tensors[name] + 1
        removed = {other: tensor for other, tensor in tensors.items() if other != name}
        for forged in (tensors | {name: changed}, removed):
            with pytest.raises(MalformedError):
                read_signed(save_tensors(forged), model, signed, job.config)


def test_honest_work_is_not_judged_under_other_settings_or_as_another_stage(lora: ModelSection) -> None:
    job = Job(lora, 4)
    claim = job.claim(1)
    signed = digest_claim(job.stages[1], claim, job.config, class_id=CLASS_ID)
    for model, config in ((job.stages[2], job.config), (job.stages[1], replace(job.config, max_grad_norm=1e-3))):
        with pytest.raises(MalformedError, match="setup"):
            read_signed(encode_evidence(claim), model, signed, config)


@pytest.mark.parametrize(
    "change",
    [
        {"batch.tokens": torch.tensor(272, dtype=torch.int32)},
        {"batch.tokens": torch.tensor(-(2**31), dtype=torch.int32)},
        {"batch.tokens": torch.zeros(0, 2**40, dtype=torch.int32)},
        {"batch.targets": torch.tensor(272, dtype=torch.int32)},
        {"batch.targets": torch.tensor(-100, dtype=torch.int32)},
        {"batch.targets": torch.tensor(-1, dtype=torch.int32)},
        {"batch.position": torch.tensor(-1)},
        {"weights.weights": torch.tensor(torch.nan)},
        {"losses.step_losses": torch.ones(1)},
        {"unknown": torch.ones(1)},
    ],
)
def test_hostile_evidence_is_refused_before_any_computation(job: Job, change: dict[str, torch.Tensor]) -> None:
    claim = job.claim(1)
    tensors = safetensors.torch.load(encode_evidence(claim))
    for name, tensor in change.items():
        tensors[name] = tensor if tensor.ndim else tensor.expand_as(tensors[name]).contiguous()
    with pytest.raises(MalformedError):
        decode_evidence(save_tensors(tensors), job.stages[1], job.config)


def test_evidence_cannot_hold_more_work_than_a_round(job: Job) -> None:
    tensors = safetensors.torch.load(encode_evidence(job.claim()))
    tensors |= {name: tensors[name].repeat(3, 1) for name in ("batch.tokens", "batch.targets")}
    with pytest.raises(MalformedError, match="1 to 2 local steps"):
        decode_evidence(save_tensors(tensors), job.stages[0], job.config)


@pytest.mark.slow
def test_a_damaged_file_is_malformed_or_holds_the_same_step(job: Job) -> None:
    model, claim = job.stages[1], job.claim(1)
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


def test_equal_settings_have_the_same_digest(job: Job) -> None:
    model, claim = job.stages[0], job.claim(0)
    with_int, with_float = (replace(job.config, max_grad_norm=bound) for bound in (1, 1.0))
    assert len({digest_claim(model, claim, config, class_id=CLASS_ID) for config in (with_int, with_float)}) == 1


def test_evidence_cannot_carry_a_tensor_that_no_digest_binds(job: Job) -> None:
    tensors = safetensors.torch.load(encode_evidence(job.claim(1)))
    tensors["scales"] = tensors["gradient.scales"].clone()
    with pytest.raises(MalformedError):
        decode_evidence(save_tensors(tensors), job.stages[1], job.config)
