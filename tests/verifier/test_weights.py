"""Weights of other stages: whole, or the one matrix that every seat needs, checked against the same hash."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch

from sentinel_market.errors import ProtocolError
from sentinel_market.models.base import parameter
from sentinel_market.wire import relay_pb2 as pb
from tests.verifier.rig import small_mesh
from verifier.work import weights as weights_module
from verifier.work.weights import KEPT_STEPS, WeightsStore


class Pair:
    """One seat that has the weights of step 0, and one that has to ask for them and knows their hashes."""

    def __init__(self, home: Path) -> None:
        context = small_mesh(home).seat(0).context
        self.last = context.num_stages - 1
        self.holder = WeightsStore(context, cast(Any, None))
        self.holder.genesis()
        self.asker = WeightsStore(context, cast(Any, SimpleNamespace(insist=self.insist)))
        self.asker.hashes[0] = list(self.holder.hashes[0])
        self.answers: list[pb.WeightsAnswer] = []
        self.forge: Any = lambda answer: None

    async def insist(self, account: str, message: pb.SeatMessage) -> pb.SeatMessage:
        answer = await self.holder.serve(message.weights_query, ahead=1)
        self.forge(answer)
        self.answers.append(answer)
        return pb.SeatMessage(weights_answer=answer)

    def flat(self, stage: int) -> torch.Tensor:
        return asyncio.run(self.holder.flat(0, stage))


def test_embedding_and_head_come_alone_and_are_those_of_the_whole(tmp_path: Path) -> None:
    pair = Pair(tmp_path)

    async def ask() -> tuple[torch.Tensor, torch.Tensor]:
        both = await asyncio.gather(pair.asker.embedding(0), pair.asker.head(0))
        again = await asyncio.gather(pair.asker.embedding(0), pair.asker.head(0))
        assert all(a is b for a, b in zip(both, again, strict=True)) and len(pair.answers) == 2, "asked for once"
        return both

    config, stages = pair.asker.context.config, pair.asker.context.num_stages
    for got, stage, name in zip(
        asyncio.run(ask()), (0, pair.last), ("model.embed_tokens.weight", "lm_head.weight"), strict=True
    ):
        assert torch.equal(got, parameter(pair.flat(stage), config, stage, stages, name))
        whole = pair.holder.payload(0, stage)
        assert whole is not None
        part = next(a for a in pair.answers if a.payload in whole)
        pair.answers.remove(part)
        assert 4 * got.numel() <= len(part.payload) < len(whole)
        assert pair.asker.payload(0, stage) is None


def test_where_the_whole_is_at_hand_or_nothing_is_compiled_it_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair(tmp_path)
    whole = asyncio.run(pair.asker.fetch(0, pair.last))
    head = asyncio.run(pair.asker.head(0))
    assert len(pair.answers) == 1 and pair.answers[0].payload == whole
    monkeypatch.setattr(weights_module, "COMPILED", False)
    other = Pair(tmp_path / "other")
    assert torch.equal(asyncio.run(other.asker.head(0)), head)
    assert other.answers[0].payload == whole and not other.answers[0].way


@pytest.mark.parametrize("kind", ["an element", "the way", "a chunk less", "nothing", "no way"])
def test_a_matrix_that_is_not_in_the_signed_weights_is_refused(tmp_path: Path, kind: str) -> None:
    pair = Pair(tmp_path)

    def forge(answer: pb.WeightsAnswer) -> None:
        if kind == "an element":
            answer.payload = answer.payload[:400] + bytes([answer.payload[400] ^ 1]) + answer.payload[401:]
        elif kind == "the way":
            answer.way = bytes([answer.way[0] ^ 1]) + answer.way[1:]
        elif kind == "a chunk less":
            answer.payload = answer.payload[:-1024]
        elif kind == "nothing":
            answer.payload = b""
        else:
            answer.way = b""

    pair.forge = forge
    with pytest.raises(ProtocolError) as caught:
        asyncio.run(pair.asker.embedding(0))
    assert caught.value.code in {"weights", "excerpt"}
    pair.forge = lambda answer: None
    assert asyncio.run(pair.asker.embedding(0)).shape[0] == pair.asker.context.config.vocab_size


def test_nothing_else_is_served_alone_and_old_steps_are_forgotten(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    for stage, name in (
        (0, "lm_head.weight"),
        (1, "model.embed_tokens.weight"),
        (pair.last, "model.norm.weight"),
        (0, "x" * 10_000),
    ):
        query = pb.WeightsQuery(stage=stage, step=0, parameter=name)
        with pytest.raises(ProtocolError, match="not served by itself") as caught:
            asyncio.run(pair.holder.serve(query, ahead=1))
        assert len(str(caught.value)) < 300
    asyncio.run(pair.asker.embedding(0))
    pair.asker.put(KEPT_STEPS, 0, b"")
    assert not pair.asker._matrices and 0 not in pair.asker.hashes
