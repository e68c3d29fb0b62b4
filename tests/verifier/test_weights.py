"""Weights of other stages: whole, or the one matrix that every seat needs, checked against the same hash."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
import torch

from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.models.base import parameter
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import encoded_hash
from tests.verifier.rig import small_mesh
from verifier.work import weights as weights_module
from verifier.work.tensor_store import TensorStore
from verifier.work.weights import KEPT_STEPS, WeightsStore


class Pair:
    """One seat that has the weights of step 0, and one that has to ask for them and knows their hashes."""

    def __init__(self, home: Path) -> None:
        seat = small_mesh(home).seat(0)
        self.last, self.holder, self.state = seat.context.num_stages - 1, seat.weights, seat.consensus.state
        self.asker = WeightsStore(seat.context, cast(Any, self), TensorStore(home / "asker", 0))
        self.asker.advance(self.state)
        self.answers: list[pb.TensorAnswer] = []
        self.forge: Any = lambda answer: None

    async def ask(self, account: str, message: pb.SeatMessage) -> pb.SeatMessage:
        answer = await self.holder.serve(message.tensor_query)
        self.forge(answer)
        self.answers.append(answer)
        return pb.SeatMessage(tensor_answer=answer)

    def flat(self, stage: int) -> torch.Tensor:
        return asyncio.run(self.holder.flat(0, stage))


def test_embedding_and_head_come_alone_and_are_those_of_the_whole(tmp_path: Path) -> None:
    pair = Pair(tmp_path)

    config, stages = pair.asker.context.config, pair.asker.context.num_stages
    for stage, name in ((0, "model.embed_tokens.weight"), (pair.last, "lm_head.weight")):
        got, whole = asyncio.run(pair.asker.table(0, stage)), pair.flat(stage)
        assert torch.equal(got, parameter(whole, config, stage, stages, name))
        assert got.nbytes <= len(pair.answers.pop().payload) < whole.nbytes and not pair.answers


def test_where_the_whole_is_at_hand_or_nothing_is_compiled_it_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair(tmp_path)
    whole = asyncio.run(pair.asker.payload(0, pair.last))
    head = asyncio.run(pair.asker.table(0, pair.last))
    assert len(pair.answers) == 1 and pair.answers[0].payload == whole
    monkeypatch.setattr(weights_module, "COMPILED", False)
    other = Pair(tmp_path / "other")
    assert torch.equal(asyncio.run(other.asker.table(0, pair.last)), head)
    assert other.answers[0].payload == whole and not other.answers[0].way


@pytest.mark.parametrize("kind", ["an element", "the way", "a chunk less", "nothing", "no way"])
def test_a_matrix_that_is_not_in_the_signed_weights_is_refused(tmp_path: Path, kind: str) -> None:
    pair = Pair(tmp_path)

    def forge(answer: pb.TensorAnswer) -> None:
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
    with pytest.raises(PeerGone, match="no seat serves"):
        asyncio.run(pair.asker.table(0, 0))
    pair.forge = lambda answer: None
    assert asyncio.run(pair.asker.table(0, 0)).shape[0] == pair.asker.context.config.vocab_size


def test_nothing_else_is_served_alone_and_old_steps_are_forgotten(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    for query in (
        pb.TensorQuery(digest=bytes(32)),
        pb.TensorQuery(digest=b"x" * 10_000),
        pb.TensorQuery(digest=pair.state.weights[0], table_of_stage=77),
        pb.TensorQuery(digest=pair.state.moments[0], table_of_stage=0),
    ):
        with pytest.raises(ProtocolError) as caught:
            asyncio.run(pair.holder.serve(query))
        assert len(str(caught.value)) < 300
    pair.holder.advance(replace(pair.state, trained=KEPT_STEPS - 1))
    pair.flat(0)
    pair.holder.advance(replace(pair.state, trained=KEPT_STEPS))
    assert pair.holder.tensors.get(pair.state.weights[0]) is None
    with pytest.raises(PeerGone, match="not known"):
        pair.flat(0)


def test_after_false_weights_the_next_seat_is_asked_and_then_nobody(tmp_path: Path) -> None:
    pair = Pair(tmp_path)

    def forge(answer: pb.TensorAnswer) -> None:
        if not pair.answers:
            answer.payload = answer.payload[::-1]

    pair.forge = forge

    async def story() -> list[torch.Tensor]:
        return await asyncio.gather(*(pair.asker.flat(0, 0) for _ in range(3)))

    assert all(torch.equal(one, pair.flat(0)) for one in asyncio.run(story()))
    assert len(pair.answers) == 2


# ---- the files


def test_a_tensor_is_kept_for_the_last_step_that_needs_it(tmp_path: Path) -> None:
    store = TensorStore(tmp_path, 0)
    (digest,) = {store.put(b"tensor", step) for step in (1, 3, 2)}
    store.forget(2)
    in_use = store.get(digest)
    store.forget(3)
    assert in_use == b"tensor" and digest == encoded_hash(b"tensor")
    assert store.get(digest) is None and not list(tmp_path.iterdir())


def test_a_restart_keeps_whole_tensors_and_deletes_the_rest(tmp_path: Path) -> None:
    whole, cut = (TensorStore(tmp_path, 0).put(one, 0) for one in (b"whole", b"cut short"))
    (tmp_path / cut.hex()).write_bytes(b"cut")
    (tmp_path / "unfinished").touch()
    store = TensorStore(tmp_path, 5)
    store.forget(4)
    assert store.get(whole) == b"whole" and store.get(cut) is None
    assert [one.name for one in tmp_path.iterdir()] == [whole.hex()]
