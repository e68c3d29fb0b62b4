"""The schedule of a pipeline, with each stage in a thread of its own."""

import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.architecture import get_layers
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.pipeline import PipelineLink, boundary_shape, decode_input, encode_output
from sentinel_market.engine.steps.step import run_loaded
from sentinel_market.engine.values.gradient import MicrobatchOutput, present_tensors
from sentinel_market.engine.values.tensors import NonFiniteError
from tests.unit.engine.support import Replica, digest_step

pytestmark = pytest.mark.slow

Mailbox = dict[tuple[int, Direction, int], Tensor]
"""The codes for each stage, direction and microbatch."""


@dataclass
class MemoryLink(PipelineLink):
    job: Replica
    stage: int
    mailbox: Mailbox
    lock: threading.Lock
    on_send: Callable[[Direction, int], None] = lambda *_: None
    outputs: dict[int, MicrobatchOutput] = field(default_factory=dict)
    passes: str = ""
    num_waits: int = 0

    def receive(self, direction: Direction, index: int) -> Tensor | None:
        codes = self.mailbox.get((self.stage, direction, index))
        shape = boundary_shape(self.job.stages[0], self.job.batch().microbatches[index])
        return None if codes is None else decode_input(codes, direction, shape, self.job.config)

    def send(self, direction: Direction, index: int, output: MicrobatchOutput) -> None:
        sent = encode_output(output, self.job.config)
        self.outputs[index] = replace(self.outputs.get(index, sent), **present_tensors(sent))
        if direction == "forward":
            self.mailbox[self.stage + 1, direction, index] = sent.activation
        else:
            self.mailbox[self.stage - 1, direction, index] = sent.input_gradient
        self.passes += direction[0]
        self.on_send(direction, index)

    def wait(self) -> None:
        self.num_waits += 1
        self.lock.release()
        threading.Event().wait(0.005)
        self.lock.acquire()
        assert self.num_waits < 2000, "the pipeline is deadlocked"

    def flush(self) -> tuple[MicrobatchOutput, ...]:
        return tuple(self.outputs.values())


def run_stages(job: Replica, links: Sequence[MemoryLink]) -> list[Future[tuple[Sequence[MicrobatchOutput], Tensor]]]:
    """Only one stage computes at a time, as if each had its own process."""

    def run(link: MemoryLink) -> tuple[Sequence[MicrobatchOutput], Tensor]:
        with link.lock:
            model = job.stages[link.stage]
            model.load_weights(job.checkpoints[link.stage].weights)
            return run_loaded(model, job.batch(), job.config, link), model.compute_gradient(job.config)

    with ThreadPoolExecutor(len(links)) as threads:
        return [threads.submit(run, link) for link in links]


@pytest.mark.parametrize(
    ("groups", "max_kept", "settings"),
    [
        ((1, 1, 1), 5, {"activation_bits": 4}),
        ((1, 5, 2), 2, {"precision": "bf16"}),
        ((3, 2, 4), 0, {"activation_bits": 8, "precision": "bf16"}),
    ],
)
def test_groups_and_kept_graphs_neither_deadlock_nor_change_a_bit(
    lora: ModelSection, groups: tuple[int, ...], max_kept: int, settings: dict[str, object]
) -> None:
    job = Replica(lora, 3, batch_size=5, microbatch_size=1, bits=32, **settings)
    audited = [digest_step(step.outputs, step.gradient) for step in job.run_step()]
    job.stages = [
        StageModel(lora, stage, 3, max_kept=max_kept, checkpoint_activations=stage == 1) for stage in range(3)
    ]
    for model, size in zip(job.stages, groups, strict=True):
        model.parallel_microbatches = size
    forward_passes = []
    get_layers(job.stages[0].transformer)[0].register_forward_hook(lambda *_: forward_passes.append(1))

    mailbox, lock = {}, threading.Lock()
    results = run_stages(job, [MemoryLink(job, stage, mailbox, lock) for stage in range(3)])
    assert [digest_step(*result.result()) for result in results] == audited
    assert len(forward_passes) == 5 + (5 - max_kept)


def first_stage_link(job: Replica, gradient: float) -> MemoryLink:
    """Return a link on which the gradient of a microbatch arrives when the activation after it is sent."""
    link = MemoryLink(job, 0, {}, threading.Lock())
    microbatches = job.batch().microbatches

    def answer(_direction: Direction, index: int) -> None:
        for due in range(len(microbatches) if index == len(microbatches) - 1 else index):
            link.mailbox[0, "backward", due] = torch.full(boundary_shape(job.stages[0], microbatches[due]), gradient)

    link.on_send = answer
    return link


def test_a_backward_pass_goes_before_a_forward_pass(lora: ModelSection) -> None:
    job = Replica(lora, 2, steps=0, microbatch_size=1)
    link = first_stage_link(job, 1.0)
    run_stages(job, [link])[0].result()
    assert link.passes == "ffbfbfbb"


def test_a_stage_that_runs_far_ahead_holds_few_decoded_tensors(lora: ModelSection) -> None:
    job = Replica(lora, 3, steps=0, batch_size=6, microbatch_size=1)
    link = MemoryLink(job, 1, {}, threading.Lock())
    shapes = [boundary_shape(job.stages[0], microbatch) for microbatch in job.batch().microbatches]
    link.mailbox |= {(1, "forward", index): torch.ones(shape) for index, shape in enumerate(shapes)}
    decoded, num_held = weakref.WeakValueDictionary(), []
    receive = link.receive

    def receive_and_watch(direction: Direction, index: int) -> Tensor | None:
        tensor = receive(direction, index)
        if tensor is not None:
            decoded[direction, index] = tensor = tensor.clone()  # In fp32, decoding returns the mailbox's tensor.
            num_held.append(len(decoded))
        return tensor

    def answer(direction: Direction, index: int) -> None:
        if (direction, index) == ("forward", 5):
            link.mailbox |= {(1, "backward", index): torch.ones(shape) for index, shape in enumerate(shapes)}

    link.receive, link.on_send = receive_and_watch, answer
    run_stages(job, [link])[0].result()
    assert link.passes == 6 * "f" + 6 * "b"
    assert max(num_held) == 3  # Two are in flight, and one computes.


def test_a_false_gradient_does_not_stop_the_activations(lora: ModelSection, monkeypatch: pytest.MonkeyPatch) -> None:
    job = Replica(lora, 2, steps=0, microbatch_size=1)
    compute_outputs = job.stages[0].compute_outputs

    def overflow_backward(microbatches: Sequence, *arguments: object) -> list[MicrobatchOutput]:
        if microbatches[0].output_gradient is not None:
            raise NonFiniteError("Inf")
        return compute_outputs(microbatches, *arguments)

    monkeypatch.setattr(job.stages[0], "compute_outputs", overflow_backward)
    link = first_stage_link(job, 1.0)
    with pytest.raises(NonFiniteError):
        run_stages(job, [link])[0].result()
    assert link.passes == "ffff"


def test_subnormal_gradients_count_as_zero(lora: ModelSection) -> None:
    job = Replica(lora, 2, steps=0, bits=32)
    (result,) = run_stages(job, [first_stage_link(job, 1e-30)])
    assert not result.result()[1].any()
