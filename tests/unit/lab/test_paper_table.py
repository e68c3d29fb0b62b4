"""The mesh behind the paper's table trains a true Llama, and the table counts its bans correctly."""

import copy
import re
from collections import Counter

import pytest
import torch

from lab.bench.mesh import Ban, Lie, Mesh, Setup, Slot
from lab.bench.paper_table import (
    CLEAN,
    MIXED,
    MIXED_CHEATS,
    Outcome,
    Scores,
    choose_lies,
    choose_suspects,
    print_results,
    score,
)
from sentinel_detector import Detector
from testbed.corpus import python_sources

TINY = Setup(stages=3, replicas=3, width=32, batch_size=4, seq_len=32)


def test_scores_pool_the_workers_of_all_runs() -> None:
    lies = {Slot(1, replica): Lie(attack="zeros", direction="forward", first_step=10) for replica in range(2)}
    first = Outcome(lies, [Ban(Slot(1, 0), 14, 10), Ban(Slot(1, 1), 8, None)], loss=1.0)
    second = Outcome(lies, [Ban(Slot(1, 0), 16, 10)], loss=1.0)
    assert score([first, second]) == Scores(precision=2 / 3, recall=2 / 4, f1=4 / 7, steps_to_ban=6)


def test_the_summary_has_the_worst_gap_among_the_harmful_runs(capsys: pytest.CaptureFixture[str]) -> None:
    lies = {Slot(1, 0): Lie(attack="zeros", direction="forward", first_step=10)}

    def make_runs(defended: float, undefended: float) -> dict[str, Outcome]:
        unnoticed = Outcome(lies, [], undefended)
        return {"default": Outcome(lies, [Ban(Slot(1, 0), 14, 10)], defended), "paper": unnoticed, "none": unnoticed}

    clean = [dict.fromkeys(("default", "paper", "none"), Outcome({}, [], loss)) for loss in (1.0, 2.0, 2.0)]
    print_results({CLEAN: clean, MIXED: [make_runs(1.01, 1.3), make_runs(2.03, 2.5), make_runs(2.1, 2.1)]})

    summary = capsys.readouterr().out.partition("With the default")[2]
    assert re.findall(r"F1 is (\S+)", summary) == ["1.000", "0.000"]
    assert re.findall(r"(\d+) undefended", summary) == ["2", "2"]
    assert re.findall(r"those is (\S+)", summary) == ["0.030", "0.500"]


@pytest.mark.parametrize(("case", "per_stage"), [("gradients: delay", 2), (MIXED, 3)])
def test_cheats_are_suspects_in_the_middle_stages(case: str, per_stage: int) -> None:
    lies = choose_lies(case, Setup())
    assert Counter(slot.stage for slot in lies) == dict.fromkeys((1, 2, 3, 4), per_stage)
    assert lies.keys() <= set(choose_suspects(Setup(), MIXED_CHEATS))


@pytest.mark.slow
def test_the_stages_compute_the_gradient_of_the_whole_causal_model() -> None:
    mesh = Mesh(TINY, Detector())
    whole = copy.deepcopy(mesh.model)
    rows = torch.randint(256, (TINY.replicas * TINY.batch_size, TINY.seq_len + 1))

    mesh._compute_gradients(rows)
    whole(rows, labels=rows).loss.backward()

    for staged, expected in zip(mesh.model.parameters(), whole.parameters(), strict=True):
        torch.testing.assert_close(staged.grad, expected.grad)


@pytest.mark.slow
def test_a_cheat_is_banned_and_replaced_in_a_fork() -> None:
    text = torch.tensor(python_sources().train)
    checkpoint = Mesh(TINY, Detector(warmup=30, seed=0), suspects=[Slot(1, 2)])
    checkpoint.train(text, 12)
    attacked = copy.deepcopy(checkpoint)
    attacked.lies[Slot(1, 2)] = Lie(attack="sign flip", direction="backward", first_step=14)

    attacked.train(text, 14)
    checkpoint.train(text, 14)

    assert attacked.bans == [Ban(Slot(1, 2), step=18, first_lie=14)]
    assert checkpoint.bans == []
