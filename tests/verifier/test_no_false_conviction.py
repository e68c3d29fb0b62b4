"""What could make a verifier's own recompute wrong, or too strict: see docs/decisions, "A false conviction"."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from transformers import PreTrainedModel

from lab.bench.uncut import random_flats
from sentinel_market.check import BACKWARD, FORWARD, Tolerance, VerdictKind
from sentinel_market.evidence.recompute import FrameContent, judge, recompute
from sentinel_market.models import architecture
from sentinel_market.models.evaluate import build_stages
from sentinel_market.models.packing import IGNORED
from sentinel_market.models.stage import Stage
from sentinel_market.wire import relay_pb2 as pb
from tests.support.models import chats, model_of, write_model
from tests.verifier.rig import OneSeat
from verifier.audits.work_proof import proof_of, sign_proof


def test_stages_that_threads_build_at_once_have_their_head(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """``from_pretrained`` in two threads left a tied head without values."""
    model = model_of(write_model(tmp_path))
    flat, x, targets = random_flats(model, 2)[1], torch.randn(2, 16, 32), chats().train.take([0, 1])[1]
    tie_weights = PreTrainedModel.tie_weights
    monkeypatch.delattr(PreTrainedModel, "from_pretrained")

    def gradient(_: int) -> torch.Tensor | None:
        architecture._cached_skeleton.cache_clear()
        stage = Stage(model, 1, 2)
        assert not any(one.is_meta for one in (*stage.model.parameters(), *stage.model.buffers()))
        stage.load_flat(flat)
        return recompute(stage, job_id=1, step=0, input=x, incoming=targets, backward=True).gradient

    alone = gradient(0)
    with ThreadPoolExecutor(4) as threads:
        torch.testing.assert_close(list(threads.map(gradient, range(8))), [alone] * 8)
    assert PreTrainedModel.tie_weights is tie_weights


def test_a_cancelled_recompute_keeps_its_stage_until_its_thread_ends(tmp_path: Path) -> None:
    began, overtaken, order = threading.Event(), threading.Event(), []

    def first(_: Stage) -> None:
        began.set()
        overtaken.wait(0.3)
        order.append("first")

    def second(_: Stage) -> None:
        order.append("second")
        overtaken.set()

    async def story() -> None:
        async with OneSeat(tmp_path) as one:
            cancelled = asyncio.create_task(one.seat.recomputer._on(0, 0, None, first))
            await asyncio.to_thread(began.wait, 60)
            cancelled.cancel()
            await one.seat.recomputer._on(0, 0, None, second)

    asyncio.run(story())
    assert order == ["first", "second"]


def test_a_single_loss_near_zero_and_its_gradient_keep_their_digits(tmp_path: Path) -> None:
    """The second look cannot help here: the rounding of one number may be a hundred times smaller by chance."""
    model = model_of(write_model(tmp_path, "qwen3"), method="full")
    (stage,), tokens = build_stages(model, random_flats(model, 1)), chats().train.take([0])[0]
    best = stage(tokens)[0, 9].detach().topk(2)
    stage.weight("lm_head.weight").data[best.indices[0]] *= 19 / best.values[0]
    targets = torch.full_like(tokens, IGNORED)
    targets[0, 9] = best.indices[0]
    single, double = (
        recompute(stage, job_id=1, step=0, input=tokens, incoming=targets, backward=True, precise=precise)
        for precise in (False, True)
    )
    expected = -stage(tokens).detach()[0, 9].double().log_softmax(0)[best.indices[0]]
    assert 0 < expected < 1e-5 and float(double.output.sum()) == pytest.approx(float(expected), rel=1e-4)
    for way in (FORWARD, BACKWARD):
        verdict, _ = judge(single.frame(way), double.frame(way), Tolerance())
        assert verdict.kind is VerdictKind.ACCEPT, verdict.reason


def test_an_auditor_whose_machine_rounds_otherwise_is_not_called_lazy(tmp_path: Path) -> None:
    exact, *noise = torch.randn(3, 8, 64, generator=torch.Generator().manual_seed(0))
    here, there = (FrameContent(exact + 2e-3 * one, None) for one in noise)

    async def is_lazy(shown: FrameContent) -> bool:
        async with OneSeat(tmp_path / str(id(shown))) as one:
            c, subject = one.seat.context, b"s" * 32
            proof = proof_of(shown, c.account, subject)
            work, signature = sign_proof(c, 0, subject, proof)
            query = pb.AuditQuery(commitment=subject, work=work, signature=signature)
            return one.seat.audits._unlike(here, FrameContent(exact, None), c.account, query)

    assert not asyncio.run(is_lazy(there))
    assert asyncio.run(is_lazy(FrameContent(0 * exact, None)))
