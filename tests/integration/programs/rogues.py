"""Workers and links that misbehave."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from torch import Tensor

from sentinel_market.protocol.messages import Envelope, Message, open_envelope, sign_message
from sentinel_market.training.batches import Microbatch
from sentinel_market.training.gradient import MicrobatchOutput
from sentinel_market.transport.client import CoordinatorClient
from tests.support.localnet import Party
from tests.support.market import Market
from worker.trainer import StageTrainer


def liar(kind: str, falsify: Callable[[Tensor], Tensor], *, steps: range = range(10**6)) -> type[StageTrainer]:
    """Return a trainer that changes its gradient, activation or input_gradient in the steps with these cursors."""

    class Liar(StageTrainer):
        def compute_output(self, microbatch: Microbatch, num_targets: int | None) -> MicrobatchOutput:
            output = super().compute_output(microbatch, num_targets)
            if self.cursor in steps and (tensor := getattr(output, kind, None)) is not None:
                return replace(output, **{kind: falsify(tensor)})
            return output

        def compute_gradient(self) -> Tensor:
            gradient = super().compute_gradient()
            return falsify(gradient) if kind == "gradient" and self.cursor in steps else gradient

    return Liar


def hanging(cursor: int, wake: threading.Event) -> type[StageTrainer]:
    """Return a trainer that stands still at a step until `wake` is set."""

    class Hanging(StageTrainer):
        def begin_step(self, weights: Tensor, step_cursor: int) -> None:
            if step_cursor >= cursor:
                wake.wait()
            super().begin_step(weights, step_cursor)

    return Hanging


def tampering(market: Market, party: Party, change: Callable[[Any], Message | None]) -> CoordinatorClient:
    """Return a client that signs what `change` makes of each message. For None it says that the message was posted."""

    class Tampering(CoordinatorClient):
        def post_message(self, job_id: str, envelope: Envelope) -> None:
            if (message := change(open_envelope(envelope).message)) is not None:
                super().post_message(job_id, sign_message(party.key, message).envelope)

    return Tampering(market.coordinator.url, market.chain.domain, party.key, account=party.account)
