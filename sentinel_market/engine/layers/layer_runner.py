"""How a stage runs each layer in a training pass: with activation checkpointing, through `torch.compile`, or plainly.

A compiled layer is a few graphs with symbolic sizes, which all layers of its kind share. Attention and experts run
eagerly between those graphs, because their shapes depend on the data. Checkpointing is applied outside the graphs,
so a layer runs the same kernels whether or not it is recomputed.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch._dynamo import config as dynamo_config
from torch._functorch import config as autograd_config
from torch.fx.experimental import _config as shape_config
from torch.utils.checkpoint import checkpoint

from sentinel_market.utils.errors import SentinelError
from sentinel_market.utils.memory import release_free_memory

log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class LayerRunner:
    """Runs the layers of a run's stages. A pass without gradients, as in an evaluation, runs plainly.

    Attributes:
        kept_layers: How many of a stage's last layers are exempt from activation checkpointing. The results are
            bit-identical for any number.
        is_compiled: Whether layers use `torch.compile`. That changes the rounding, so nobody can audit the steps.
    """

    kept_layers: int = 0
    is_compiled: bool = False

    def run_checkpointed(self, layers_after: int, forward: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """Run a layer. Unless it is one of the kept layers, save only its input for the backward pass."""
        if layers_after < self.kept_layers or not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        output: Tensor = checkpoint(_run_after_release, forward, *args, use_reentrant=False, **kwargs)
        return output

    def run_compiled(self, forward: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """Run a layer through `torch.compile`, unless that has failed in an earlier step."""
        if self.is_compiled and torch.is_grad_enabled():
            return _make_compiled_call()(forward, *args, **kwargs)
        return forward(*args, **kwargs)

    @contextmanager
    def run_plainly(self) -> Iterator[None]:
        """Compile and keep no layer in this block, so that it has a verifier's bits, and needs no fallback."""
        settings = self.kept_layers, self.is_compiled
        self.kept_layers = 0
        self.is_compiled = False
        try:
            yield
        finally:
            self.kept_layers, self.is_compiled = settings

    def run_step[T](self, step: Callable[[], T], *, caller_can_free_memory: bool = False) -> T:
        """Call a training step. If it fails, give up the kept layers or the compiler, and call it again.

        The whole step is repeated, because a failure in a backward pass leaves a part of the gradient behind.

        Args:
            caller_can_free_memory: If true, an OutOfMemoryError without kept layers goes to the caller, who can free
                memory and retry. That keeps the results bit-identical, whereas giving up the compiler does not.
        """
        while True:
            try:
                return step()
            except SentinelError:
                raise
            except Exception as error:  # The errors of dynamo, inductor and Triton have no common class.
                is_out_of_memory = isinstance(error, torch.OutOfMemoryError)
                if is_out_of_memory and self.kept_layers:
                    log.warning("The GPU has run out of memory, so all layers are recomputed from now on.")
                    self.kept_layers = 0
                elif is_out_of_memory and caller_can_free_memory:
                    raise
                elif self.is_compiled:
                    log.warning("Training continues without --compile, which has raised %.200s", repr(error))
                    self.is_compiled = False
                else:
                    raise


def _run_after_release(forward: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
    """Run a checkpointed layer, after returning the freed activations of the previous layer to the system."""
    if args[0].is_cpu:
        release_free_memory()
    return forward(*args, **kwargs)


@cache
def _make_compiled_call() -> Callable[..., Tensor]:
    """Return a function that calls its first argument through `torch.compile`. Creating it imports the compiler."""

    @torch.compile(dynamic=True, options={"compile_threads": 1})  # No pool of compiler processes stays alive.
    def call(forward: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        return forward(*args, **kwargs)

    # The settings are local to a thread, and on a GPU another thread recomputes the layers. So each call sets them.
    settings: list[Any] = [
        # The limit is per function, and the decorators of transformers use one function for many modules.
        dynamo_config.patch(specialize_float=True, recompile_limit=64),
        # Raise if a backward graph fails to compile, where torch would log a traceback by default.
        # Also trace that graph without autocast, because the backward pass runs outside the autocast block.
        autograd_config.patch(force_non_lazy_backward_lowering=True, backward_pass_autocast="off"),
        # Dynamo gives equal sizes one symbol. Turn that off, as a sequence length may equal the hidden size by chance.
        shape_config.patch(use_duck_shape=False),  # type: ignore[attr-defined]
    ]
    for with_setting in settings:
        call = with_setting(call)
    return call
