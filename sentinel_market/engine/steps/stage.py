"""The interface through which a step uses a pipeline stage, wherever that stage computes.

`stages.model.StageModel` implements it in this process, and a proxy may forward it to a child process.
All tensors that cross it are on the CPU. The exception is a `StageModel` that gets its weights on a GPU: it returns
the gradient there too, so that the optimizer can run on the GPU.
Large initial weights, weights after local steps and pseudo-gradients are memory-mapped and read-only (`utils.mapped`).
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.engine.models.layout import ParameterSpec, embedding_and_head_names
from sentinel_market.engine.models.quantized_base import load_decoded
from sentinel_market.engine.models.tensor_names import published_shapes
from sentinel_market.engine.optim.state import round_weights
from sentinel_market.engine.values.arrays import make_vector
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.codecs.gradients import MAX_ELEMENT
from sentinel_market.engine.values.gradient import MicrobatchOutput, clip_gradient, present_tensors
from sentinel_market.engine.values.tensors import NonFiniteError, is_finite


class StageLayout:
    """The trained parameters of a stage. That is all that the optimizer needs, so it holds no base model.

    Trained weights and gradients are flat vectors, in which each parameter starts a new block of the quantizer.

    Attributes:
        boundary_dim: The width of the activations and gradients that the stage exchanges with its neighbours.
        specs: The name, shape and offset of each trained parameter.
        size: N, the length of the flat vectors.
        paddings: The parts of a flat vector between the parameters.
    """

    def __init__(self, section: ModelSection, stage: int, num_stages: int, specs: Sequence[ParameterSpec]) -> None:
        self.section = section
        self.stage = stage
        self.num_stages = num_stages
        self.is_first = stage == 0
        self.is_last = stage == num_stages - 1
        self.boundary_dim = section.boundary_dim(num_stages)
        self.specs = tuple(specs)
        self.size = specs[-1].stop
        self.paddings = tuple(spec.padding for spec in specs if spec.padded_size > spec.size)

    def initial_weights(self, seed: int) -> Tensor:
        """Return the weights before the first step: fp32, shape [N]. They have the same bits on every machine."""
        return make_initial_weights(self.section, self.stage, self.num_stages, seed)

    def locate_head(self) -> ParameterSpec | str:
        """Return the last stage's LM head [V, D]: its spec if it is trained, and otherwise its name in the store."""
        _, head = embedding_and_head_names(self.section)
        for spec in self.specs:
            if spec.name == head:
                return spec
        [stored_name] = published_shapes(self.section, head)
        return stored_name

    def locate_input_projection(self) -> ParameterSpec | Tensor | None:
        """Return the matrix [D, boundary_dim] that widens the stage's input: its spec, or its values if it is frozen.

        Only a stage after a narrow boundary has one.
        """
        if self.is_first or not self.section.has_narrow_cut(self.num_stages):
            return None
        name = f"model.layers.{self.section.boundary_layers[self.stage - 1]}.boundary_input.channel_proj.weight"
        for spec in self.specs:
            if spec.name == name:
                return spec
        return load_decoded(self.section, name)


class Stage(StageLayout, ABC):
    """A range of consecutive layers, which is the whole model by default. One thread at a time may use it.

    Attributes:
        parallel_microbatches: How many microbatches `compute_outputs` should get at once.
    """

    grad_norm = 0.0
    """The norm of the gradient before clipping, in the newest call of `compute_gradient`."""

    parallel_microbatches = 1

    def compute_outputs(
        self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        """Run microbatches forward and backward, and accumulate the gradient of the weights.

        A stage before the last runs only forward while the microbatches lack their output gradients. The caller
        may pass them again with gradients, in the same order and groups. The stage then reuses the graphs that it kept.

        Args:
            num_targets: The number of target tokens in the whole step. With None only the forward pass runs.

        Raises:
            NonFiniteError: An output contains NaN or Inf.
        """
        outputs = self.run_microbatches(microbatches, config, num_targets)
        for output in outputs:
            if not all(is_finite(tensor) for tensor in present_tensors(output).values()):
                raise NonFiniteError(f"an output of stage {self.stage} contains NaN or Inf")
        return outputs

    def compute_gradient(self, config: TrainingConfig) -> Tensor:
        """Return the accumulated gradient, clipped: fp32, shape [N]. Call it once a step. Raises NonFiniteError."""
        gradient, self.grad_norm = clip_gradient(self.accumulated_gradient(), config.clipping_bound(self.num_stages))
        return gradient

    def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
        """Return `weights`, from before the local steps, minus the current weights: fp32, shape [N].

        The steps have started from rounded weights. So `weights` are rounded here too, and that error cancels.
        An element that is too large to quantize is clamped. The merge clamps every element far more tightly.
        """
        after = self.read_weights().numpy()

        def subtract_chunk(part: slice) -> Tensor:
            difference = round_weights(weights[part]).numpy() - after[part]
            return torch.from_numpy(difference.clip(-MAX_ELEMENT, MAX_ELEMENT))

        return make_vector(subtract_chunk, self.size)

    def offload_gradient(self) -> None:
        """Make room on the device for another stage, between a step's last backward pass and `step_locally`.

        Only a pipeline stage that streams its trained layers moves its gradient to the host. A proxy does nothing,
        because its child process moves the gradients in `node.process.rank.run_microbatches`.
        """

    @abstractmethod
    def load_weights(self, weights: Tensor) -> None:
        """Load the trained weights (fp32, shape [N]), and zero the gradient. Every computation starts with this.

        The stage never writes to the vector. A streamed stage goes on reading it, so it must not change meanwhile.
        """

    @abstractmethod
    def run_microbatches(
        self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        """Do the work of `compute_outputs`, without checking the outputs."""

    @abstractmethod
    def step_locally(self, lr: float, config: TrainingConfig) -> float:
        """Take a step of the `InnerOptimizer`, which `load_weights` resets, and return the gradient's norm.

        A whole model that streams its trained layers runs most of its backward pass only now.

        Raises:
            NonFiniteError: A gradient contains NaN or Inf. Every kind of stage is then left with the same weights.
        """

    @abstractmethod
    def count_gradient_rows(self, config: TrainingConfig) -> int:
        """Return the sum of `count_distinct_rows` over the accumulated gradients of the dense matrices.

        This frees the gradient. A whole model that streams trained layers runs most of its backward pass only now, and
        holds the gradient of one layer at a time.
        """

    @abstractmethod
    def pause_local_steps(self) -> None:
        """Free the stage for other computations, right after a local step. This replaces any earlier pause.

        Nothing is copied until another computation needs the memory. The state of the steps then goes to the disk.
        """

    @abstractmethod
    def resume_local_steps(self) -> None:
        """Continue the paused local steps, with the same bits as without a pause. This fails if none are paused."""

    @abstractmethod
    def read_weights(self) -> Tensor:
        """Return the trained weights after the local steps so far: fp32, shape [N]."""

    @abstractmethod
    def accumulated_gradient(self) -> Tensor:
        """Return the sum of the microbatches' gradients since `load_weights`: fp32, shape [N].

        The sum starts at +0 and follows the order of the microbatches, regardless of the number of devices.
        """
