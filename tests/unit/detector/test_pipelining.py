"""`guard` in torch's real pipeline engine: with four ranks over gloo, and with all stages in this process."""

import importlib
from collections import Counter
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.utils.checkpoint import checkpoint

from sentinel_detector import guard
from tests.unit.detector.support import get_learned, honest

pipelining = pytest.importorskip("torch.distributed.pipelining")
pytestmark = pytest.mark.slow

STAGES = 4
MICROBATCHES = 4
ROWS, WIDTH = 128, 32
WARMUP_STEPS = 6
SETTINGS = {"warmup": WARMUP_STEPS * MICROBATCHES, "seed": 0}


class Block(nn.Module):
    """A residual stage under activation checkpointing. `lie` is the pass in which it sends false tensors."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.1))
        self.lie = None

    def forward(self, hidden):
        if self.lie == "backward":
            hidden = hidden.detach() + 1000 * (hidden - hidden.detach())
        hidden = hidden + checkpoint(self.layers, hidden, use_reentrant=False)
        return -100 * hidden if self.lie == "forward" else hidden


def make_stage(index, module=None):
    return pipelining.PipelineStage(module or Block(), index, STAGES, torch.device("cpu"))


def draw_batch():
    return honest((MICROBATCHES * ROWS, WIDTH))


def count_flags(detectors):
    observations = [observation for detector in detectors for observation in detector.history]
    return Counter((item.worker, item.direction) for item in observations if item.is_flagged)


def run_rank(rank, folder, is_restart):
    """Train under each schedule. Rank 1 lies in two steps before the restart, and in three after it."""
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store-{is_restart}", rank=rank, world_size=STAGES)
    if is_restart:
        lies = [{}] * 2 + [{1: "forward"}] * 3
    else:
        lies = [{}] * (WARMUP_STEPS + 2) + [{1: "forward"}] * 2
    for name in ("Schedule1F1B", "ScheduleGPipe"):
        stage = make_stage(rank)
        detector = guard(stage, **SETTINGS)
        schedule = getattr(pipelining, name)(stage, MICROBATCHES, nn.functional.mse_loss)
        optimizer = torch.optim.SGD(stage.submod.parameters(), lr=1e-3)
        state = {f"stage{rank}": stage.submod, "detector": detector}
        if is_restart:
            dcp.load(state, checkpoint_id=folder / name)
        report = {"loaded": get_learned(detector), "bans": []}

        for step, lie in enumerate(lies):
            stage.submod.lie = lie.get(rank)
            schedule.step(*[draw_batch()][: stage.is_first], target=draw_batch())
            optimizer.step()
            optimizer.zero_grad()
            report["bans"].append(list(detector.banned))

            stage.submod.eval()
            with torch.set_grad_enabled(step % 2 == 0):  # The validation has other data.
                schedule.eval(*[-30 * draw_batch()][: stage.is_first], target=draw_batch())
            stage.submod.train()

        if not is_restart:
            dcp.save(state, checkpoint_id=folder / name)
        report.update(learned=get_learned(detector), flags=dict(count_flags([detector])))
        torch.save(report, folder / f"{name}-{rank}-{is_restart}.pt")
    if is_restart:
        run_replica(rank, folder)
    dist.destroy_process_group()


def run_replica(rank, folder):
    """Train two pipelines of two stages, each with its own process group. Rank 2 lies in the last step."""
    group, _ = dist.new_subgroups(2)
    stage = pipelining.PipelineStage(Block(), rank % 2, 2, torch.device("cpu"), group=group)
    detector = guard(stage, **SETTINGS)
    schedule = pipelining.ScheduleGPipe(stage, MICROBATCHES, nn.functional.mse_loss)
    for step in range(WARMUP_STEPS + 1):
        stage.submod.lie = "forward" if (rank, step) == (2, WARMUP_STEPS) else None
        schedule.step(*[draw_batch()][: stage.is_first], target=draw_batch())
    torch.save((detector.history[-1].worker, detector.history[-1].status), folder / f"replica-{rank}.pt")


def run_ranks(_, folder):
    """Fork the ranks from a new process, which has no threads yet. They then share its imports."""
    importlib.import_module("torch._dynamo")  # Each rank's optimizer would import it.
    for is_restart in (False, True):
        torch.multiprocessing.start_processes(run_rank, (folder, is_restart), nprocs=STAGES, start_method="fork")


@pytest.fixture(scope="module")
def reports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("reports")
    torch.multiprocessing.spawn(run_ranks, (folder,))
    return folder


def test_a_replica_names_global_ranks_and_has_its_own_taints(reports: Path) -> None:
    latest = [torch.load(reports / f"replica-{rank}.pt") for rank in range(STAGES)]
    assert latest == [(1, "passed"), (0, "passed"), (3, "tainted"), (2, "flagged")]


def test_a_run_with_validations_checkpointing_and_a_restart_bans_only_the_liar(reports: Path) -> None:
    for name in ("Schedule1F1B", "ScheduleGPipe"):
        before = [torch.load(reports / f"{name}-{rank}-False.pt") for rank in range(STAGES)]
        after = [torch.load(reports / f"{name}-{rank}-True.pt") for rank in range(STAGES)]
        assert len({report["learned"] for report in before}) == STAGES
        assert [report["loaded"] for report in after] == [report["learned"] for report in before]
        assert [report["flags"] for report in before] == [{}, {}, {(1, "forward"): 2 * MICROBATCHES}, {}]
        assert [report["flags"] for report in after] == [{}, {}, {(1, "forward"): 3 * MICROBATCHES}, {}]
        assert [report["bans"][-2:] for report in after] == [[[], []], [[], []], [[], [1]], [[], []]]


@pytest.fixture
def _group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class LocalPipeline:
    """All stages in this process. They share one rank, so their workers have names."""

    def __init__(self, modules=(None,) * STAGES, schedule="ScheduleLoopedBFS", **options):
        self.stages = [make_stage(index, module) for index, module in enumerate(modules)]
        self.detectors = [guard(stage, workers="abcd", **SETTINGS, **options) for stage in self.stages]
        self.schedule = getattr(pipelining, schedule)(self.stages, MICROBATCHES, nn.functional.mse_loss)

    def train(self, steps):
        for _ in range(steps):
            for stage in self.stages:
                stage.submod.zero_grad()
            self.schedule.step(draw_batch(), target=draw_batch())

    def list_bans(self):
        return [worker for detector in self.detectors for worker in detector.banned]


@pytest.mark.usefixtures("_group")
@pytest.mark.parametrize("schedule", ["ScheduleLoopedBFS", "ScheduleInterleavedZeroBubble"])
@pytest.mark.parametrize(("liar", "direction"), [(0, "forward"), (2, "forward"), (3, "backward"), (1, "backward")])
def test_five_false_steps_ban_the_liar_and_reach_no_other_stage(schedule: str, liar: int, direction: str) -> None:
    pipeline = LocalPipeline(schedule=schedule)
    pipeline.train(WARMUP_STEPS + 1)
    others = [stage.submod.layers[0].weight for stage in pipeline.stages if stage.stage_index != liar]
    usual = max(weight.grad.norm() for weight in others)

    pipeline.stages[liar].submod.lie = direction
    pipeline.train(4)
    assert pipeline.list_bans() == []
    pipeline.train(1)

    assert pipeline.list_bans() == ["abcd"[liar]]
    assert count_flags(pipeline.detectors) == {("abcd"[liar], direction): 5 * MICROBATCHES}
    assert max(weight.grad.norm() for weight in others) < 3 * usual


@pytest.mark.usefixtures("_group")
def test_a_new_run_inherits_no_taint_from_the_store() -> None:
    first = LocalPipeline(max_strikes=2)
    first.train(WARMUP_STEPS)
    first.stages[1].submod.lie = "forward"
    first.train(1)
    assert first.list_bans() == ["b"]

    second = LocalPipeline()
    second.train(WARMUP_STEPS + 1)

    assert {detector.history[-1].status for detector in second.detectors} == {"passed"}


@pytest.mark.usefixtures("_group")
@pytest.mark.filterwarnings("ignore::FutureWarning")  # torch's tracer calls deprecated parts of torch.
def test_the_stages_of_a_traced_model_are_guarded() -> None:
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    pipe = pipelining.pipeline(model, (honest((ROWS, WIDTH)),), split_spec={"1": pipelining.SplitPoint.BEGINNING})
    stages = [pipe.build_stage(index, torch.device("cpu")) for index in range(2)]
    detectors = [guard(stage, workers="ab", **SETTINGS) for stage in stages]
    schedule = pipelining.ScheduleLoopedBFS(stages, MICROBATCHES, nn.functional.mse_loss)
    for scale in [1] * WARMUP_STEPS + [-100]:
        schedule.step(scale * draw_batch(), target=draw_batch())
    assert count_flags(detectors) == {("a", "forward"): MICROBATCHES}


class MaskedBlock(Block):
    """Passes on an attention mask, which has infinite values, before its activation."""

    def __init__(self, *, is_last=False):
        super().__init__()
        self.is_last = is_last

    def forward(self, *inputs):
        hidden = super().forward(inputs[-1])
        return hidden if self.is_last else (torch.full((ROWS, 2), -torch.inf), hidden)


def make_masked_blocks():
    return [MaskedBlock(is_last=index == STAGES - 1) for index in range(STAGES)]


@pytest.mark.usefixtures("_group")
def test_an_index_selects_one_of_several_tensors() -> None:
    pipeline = LocalPipeline(make_masked_blocks(), index=1)
    pipeline.train(WARMUP_STEPS)
    pipeline.stages[1].submod.lie = "forward"
    pipeline.train(1)
    assert count_flags(pipeline.detectors) == {("b", "forward"): MICROBATCHES}


@pytest.mark.usefixtures("_group")
@pytest.mark.parametrize(("index", "named"), [(None, r"\[0, 1\].*index="), (2, "index.*got 2"), (-1, "index.*-1")])
def test_a_missing_or_wrong_index_is_named(index: int | None, named: str) -> None:
    with pytest.raises(ValueError, match=named):
        LocalPipeline(make_masked_blocks(), index=index).train(1)


@pytest.mark.usefixtures("_group")
def test_a_wrong_stage_or_list_of_workers_is_named() -> None:
    with pytest.raises(TypeError, match="Block"):
        guard(Block())
    with pytest.raises(ValueError, match="alice"):
        guard(make_stage(0), workers=["alice"])
