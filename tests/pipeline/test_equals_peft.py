"""The live protocol against a loop of ``transformers``, ``peft`` and torch's AdamW, on packed and masked data."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
import torch

from lab.bench.uncut import uncut_model
from lab.corpus import standard_library
from sentinel_market.data.batches import Batches
from sentinel_market.data.corpus import Corpus
from sentinel_market.evidence import Known, read_any
from sentinel_market.evidence.replay import admissibility
from sentinel_market.models.init import init_flat
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.models.packing import IGNORED, token_ids
from tests.support.mesh import Mesh, job_toml
from tests.support.models import model_of

LENGTH = 8
"""Of each of the two documents in a sequence."""


def two_documents() -> Corpus:
    corpus = standard_library().corpus(2 * LENGTH)
    corpus.train.tokens[:, LENGTH] = ~corpus.train.tokens[:, LENGTH]
    corpus.train.targets[::2, :5] = corpus.train.targets[::3, -3:] = IGNORED
    return corpus


def plain_losses(mesh: Mesh) -> list[float]:
    spec, stages, adam = mesh.spec, mesh.spec.parallelism.stages, optimizer_config(mesh.spec)
    whole, trained = uncut_model(spec.model, [init_flat(spec.model, one, stages, spec.seed) for one in range(stages)])
    groups = [{"params": one, "weight_decay": adam.weight_decay * (one.ndim == 2)} for one in trained.values()]
    optimizer = torch.optim.AdamW(groups, betas=(adam.beta1, adam.beta2), eps=adam.eps)
    batches, losses = Batches(spec, mesh.corpus), []
    for step in range(spec.training.steps):
        rows = zip(*(batches.batch(step, one) for one in range(spec.training.microbatches)), strict=True)
        tokens, targets = (torch.cat(part).view(-1, LENGTH) for part in rows)  # each document by itself
        loss = whole(input_ids=token_ids(tokens), labels=targets, shift_labels=targets).loss
        (loss * (targets != IGNORED).float().mean()).backward()  # a token weighs the same in every step
        for group in optimizer.param_groups:
            group["lr"] = adam.learning_rate_at(step)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


@pytest.mark.parametrize("stages", [pytest.param(1, marks=pytest.mark.soak), 2])
@pytest.mark.parametrize("method", ["lora", "full"])
def test_twenty_steps_have_the_losses_of_a_plain_loop(folders, tmp_path, method, stages):
    model, corpus = model_of(folders["llama-3.2"], method=method), two_documents()
    toml = job_toml(steps=20, stages=stages, replicas=1, microbatches=3, model=model, corpus=corpus)
    mesh = Mesh(toml, tmp_path, corpus=corpus)
    asyncio.run(mesh.train())
    expected = plain_losses(mesh)
    assert mesh.events[0].losses == pytest.approx(expected, rel=1e-4)
    assert expected[-1] < 0.9 * expected[0], "nothing was learned, so equality would mean little"


def test_evidence_of_a_middle_stage_holds_only_with_the_borders_of_the_data(folders, tmp_path):
    corpus = two_documents()
    toml = job_toml(steps=2, stages=3, replicas=2, model=model_of(folders["qwen3"]), corpus=corpus)
    mesh = Mesh(toml, tmp_path, {2: ("sign_flip", 0)}, corpus)
    asyncio.run(mesh.train())
    bundle = read_any(next(tmp_path.rglob("manifest.json")).parent)
    hashes = Batches(mesh.spec, corpus).hashes(bundle.commitment.message.step, *bundle.microbatches)

    def failed(given: torch.Tensor) -> list[str]:
        return [
            one.name for one in admissibility(replace(bundle, input=given), Known(data_hashes=hashes)) if not one.ok
        ]

    assert bundle.stage == 1 and failed(bundle.input) == []
    moved = bundle.input.clone()
    moved[0, 3, -1] = 1
    assert failed(moved) == failed(bundle.input[..., :-1]) == ["input hash", "chain of document borders"]
