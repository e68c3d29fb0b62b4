"""A stage that an attack gets hold of."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from lab.attacks import ScheduledAttack, get_attack, names
from lab.attacks.lazy import skipping
from lab.bench.uncut import random_flats
from lab.liars.compute import AttackingRunner
from sentinel_market.models.evaluate import build_stages
from sentinel_market.models.init import init_flat
from sentinel_market.models.packing import with_marks
from sentinel_market.models.sketch import Sketch
from tests.support.models import CONFIGS, model_of, write_model
from tests.worker.test_compute import CONFIG, SPEC, activation, runner, tokens
from worker.compute import StageRunner


def attacking(stage: int, attack: ScheduledAttack) -> AttackingRunner:
    found = AttackingRunner(CONFIG, stage, 2, 1, attack)
    found.load(0, init_flat(CONFIG, stage, 2, SPEC.seed), b"h" * 32)
    return found


@pytest.mark.parametrize("spec", ["skip_layers:share=1", "low_precision:bits=2", "stale_weights:age=1"])
def test_a_lazy_worker_at_the_last_stage_names_the_loss_of_what_it_computed(spec: str) -> None:
    """Its loss, its outgoing gradient and its sketch belong together; from the onset on none is the agreed one."""
    honest, lazy = runner(1), attacking(1, get_attack(spec, seed=0, onset=1))
    for step in range(2):
        for stage in (honest, lazy):
            stage.load(step, init_flat(CONFIG, 1, 2, step), b"h" * 32)
        found = [stage.loss(0, activation(3), tokens(4)) for stage in (honest, lazy)]
        (agreed_loss, agreed_done), (lazy_loss, lazy_done) = found
        pairs = [
            (agreed_loss, lazy_loss),
            (agreed_done.sketch, lazy_done.sketch),
            (honest.gradient(), lazy.gradient()),
        ]
        for agreed, sent in pairs:
            assert torch.equal(agreed, sent) == (step == 0)
            assert sent.isfinite().all()
        assert torch.allclose(Sketch(1, step).sketch(lazy.gradient()), lazy_done.sketch, rtol=1e-4, atol=1e-5)
    assert lazy.first_attacked_step == 1


def test_the_sum_that_a_liar_hands_in_is_the_same_each_time_it_is_asked() -> None:
    liar = attacking(0, get_attack("ipm:consistent=0", seed=0, onset=0))
    liar.forward(("0xA", 1), 0, tokens(0))
    done = liar.backward(("0xA", 1), activation(0))
    first, second = liar.gradient(), liar.gradient()
    assert torch.equal(first, second)
    assert not torch.allclose(Sketch(1, 0).sketch(first), done.sketch, rtol=1e-3)


@pytest.mark.parametrize("family", CONFIGS)
def test_a_skipped_sublayer_adds_nothing_and_gets_no_gradient(tmp_path: Path, family: str) -> None:
    model = model_of(write_model(tmp_path, family))
    stage, x = build_stages(model, random_flats(model, 4))[1], torch.randn(2, 16, 32)
    honest = stage(x)
    with skipping(stage, 1):
        assert torch.equal(stage(x), x)
    with skipping(stage, 0.5):
        torch.autograd.backward(stage(x).square().sum())
    for spec in stage.specs:
        assert bool(spec.of(stage.flat_grad).any()) == (".mlp." not in spec.name)
    assert torch.equal(stage(x), honest), "outside, everything is computed again"


def test_every_attack_lies_in_the_right_shapes_with_adapters_and_packed_inputs(tmp_path: Path) -> None:
    model = model_of(write_model(tmp_path))
    flat, ids = random_flats(model, 3)[1], torch.arange(32).view(2, 16)
    ids[:, 5] = ~ids[:, 5]
    frames = torch.randn(4, 2, 2, 16, 32)

    def last_answer(worker: StageRunner) -> list[torch.Tensor]:
        for step, (x, incoming) in enumerate(frames):
            worker.load(step, flat * (1 + step), b"")
            output = worker.forward(("", 0), 0, with_marks(x, ids))
            done = worker.backward(("", 0), incoming)
        assert done.gradient is not None
        return [output, done.gradient, done.sketch]

    honest = last_answer(StageRunner(model, 1, 3, 1))
    for name in names():
        sent = last_answer(AttackingRunner(model, 1, 3, 1, get_attack(name, seed=0, onset=3)))
        assert [one.shape for one in sent] == [one.shape for one in honest], name
        assert not all(map(torch.equal, sent, honest)), name
