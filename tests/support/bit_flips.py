"""Workers that flip one bit of one output, and the check that no such bit has reached a job's model.

As a program, this is `sentinel` with the breakpoints of a control folder. Its worker flips a bit of its first update.
"""

import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.engine.steps.round import LocalUpdate, Update
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.results.download import download_checkpoint
from testbed.honest import build_stages, train_on_records
from tests.support.breakpoints import set_breakpoints
from worker.trainer import StageTrainer


def flip_bit(codes: Tensor) -> Tensor:
    """Return a copy without the first bit that is set. No code grows, so all stay in their range."""
    flipped = codes.clone()
    raw = flipped.view(-1).view(torch.uint8)
    index = raw.nonzero()[0]
    raw[index] &= raw[index] - 1
    return flipped


@contextmanager
def flipping_trainer(kind: str, *, from_cursor: int) -> Iterator[type[StageTrainer]]:
    """Yield a trainer that sends one false update, activation or input_gradient, and is honest before and after it."""
    finish, has_flipped = LocalUpdate.finish, False

    def take_flip(model: object) -> bool:
        nonlocal has_flipped
        if has_flipped or not isinstance(model, Flipping) or model.cursor is None or model.cursor < from_cursor:
            return False
        has_flipped = True
        return True

    class Flipping(StageTrainer):
        def compute_outputs(self, *args: Any) -> list[MicrobatchOutput]:
            first, *others = super().compute_outputs(*args)
            codes = getattr(first, kind, None)
            if codes is not None and take_flip(self):
                first = replace(first, **{kind: flip_bit(codes)})
            return [first, *others]

    def finish_with_flip(local: LocalUpdate, **options: Any) -> Update:
        update = finish(local, **options)
        if kind != "update" or not take_flip(local.model):
            return update
        return replace(update, gradient=replace(update.gradient, codes=flip_bit(update.gradient.codes)))

    with patch.object(LocalUpdate, "finish", finish_with_flip):
        yield Flipping


def assert_honest_model(history: JobHistory, data: bytes) -> None:
    """All steps are recorded, and the last checkpoint has the bits of honest training in every stage."""
    spec, records = history.spec, history.records
    assert records[-1].total_steps == spec.training.steps
    honest = train_on_records(spec, read_corpus(spec, data), records, build_stages(spec))
    *recorded, _ = download_checkpoint(history, len(records))
    assert [bytes(blob) for blob in recorded] == [bytes(state.to_bytes()) for state in honest]


def main() -> None:
    """Run the command that follows the control folder."""
    from worker import service

    set_breakpoints(Path(sys.argv.pop(1)))
    serve = service.serve
    with (
        flipping_trainer("update", from_cursor=0) as trainer,
        patch.object(service, "serve", lambda participant, options: serve(participant, options, trainer)),
    ):
        runpy.run_module("sentinel_market", run_name="__main__")


if __name__ == "__main__":
    main()
