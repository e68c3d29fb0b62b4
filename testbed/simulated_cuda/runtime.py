"""`torch.cuda` for the simulated device: its properties, its memory statistics, and streams."""

import os
import threading
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Final
from weakref import WeakSet

import torch

from testbed.simulated_cuda import state

_allocated: Final = state.library_variable("allocated")
_peak: Final = state.library_variable("peak")
_streams: Final[WeakSet[Stream]] = WeakSet()
_thread: Final = threading.local()
_context_owner: int | None = None


class Stream:
    """A queue of asynchronous copies. They run as late as CUDA allows, which is when something waits for them."""

    def __init__(self, *_args: object, **_kwargs: object) -> None:
        self._copies: deque[Callable[[], object]] = deque()
        self._lock = threading.RLock()
        self.num_enqueued = 0
        _streams.add(self)

    def enqueue(self, copy: Callable[[], object]) -> None:
        with self._lock:
            self._copies.append(copy)
            self.num_enqueued += 1

    def run_until(self, position: int) -> None:
        """Finish the first `position` copies that were ever enqueued."""
        with self._lock:
            while self.num_enqueued - len(self._copies) < position:
                self._copies.popleft()()

    def synchronize(self) -> None:
        self.run_until(self.num_enqueued)

    def wait_stream(self, stream: Stream) -> None:
        stream.synchronize()

    def wait_event(self, event: Event) -> None:
        event.synchronize()

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event


class Event:
    """A position in a stream."""

    def __init__(self, **_options: object) -> None:
        self._stream, self._position = DEFAULT_STREAM, 0

    def record(self, stream: Stream | None = None) -> None:
        self._stream = stream or current_stream()
        self._position = self._stream.num_enqueued

    def synchronize(self) -> None:
        self._stream.run_until(self._position)

    def wait(self, _stream: Stream | None = None) -> None:
        self.synchronize()


DEFAULT_STREAM: Final = Stream()


def current_stream(_device: object = None) -> Stream:
    return getattr(_thread, "stream", DEFAULT_STREAM)


class _StreamContext:
    """Like torch's, and unlike a generator, it restores nothing if it is dropped without an exit."""

    def __init__(self, stream: Stream | None) -> None:
        self._stream = stream

    def __enter__(self) -> None:
        self._previous = current_stream()
        _thread.stream = self._stream or self._previous

    def __exit__(self, *_error: object) -> None:
        _thread.stream = self._previous


def _synchronize(_device: object = None) -> None:
    for stream in list(_streams):
        stream.synchronize()


def forget_context() -> None:
    """Let a forked process use the device, although its parent has."""
    global _context_owner
    _context_owner = None


def require_context() -> None:
    """Raise RuntimeError in the fork of a process that has used the device."""
    global _context_owner
    _context_owner = _context_owner or os.getpid()
    if _context_owner != os.getpid():
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")


def _initialize() -> None:
    require_context()
    torch.cuda._initialized = True


def _is_available() -> bool:
    require_context()  # On a card too, this question spoils later forks.
    return True


def _get_properties(_device: object = None) -> SimpleNamespace:
    _initialize()
    major, minor = (8, 9) if state.gpu.has_bf16 else (7, 5)
    return SimpleNamespace(
        name="Simulated GPU",
        major=major,
        minor=minor,
        total_memory=state.gpu.memory_bytes,
        # Inductor tunes its kernels to these figures, which are those of an RTX 4090.
        multi_processor_count=128,
        regs_per_multiprocessor=65_536,
        max_threads_per_multi_processor=1536,
        max_threads_per_block=1024,
        warp_size=32,
        L2_cache_size=72 << 20,
    )


def _get_memory_info(_device: object = None) -> tuple[int, int]:
    _initialize()
    return state.gpu.memory_bytes - state.CONTEXT_BYTES - _allocated.value, state.gpu.memory_bytes


def _set_memory_fraction(fraction: float, device: torch.device) -> None:
    assert device.index is not None
    state.library_variable("capacity").value = int(fraction * state.gpu.memory_bytes)


def _reset_peak(_device: object = None) -> None:
    _peak.value = _allocated.value


def _constant(value: object) -> Callable[..., object]:
    return lambda *_args, **_kwargs: value


def replace_torch_cuda() -> None:
    """Replace the functions of `torch.cuda` that need NVIDIA's libraries."""
    replacements = {
        "_lazy_init": _initialize,
        "is_available": _is_available,
        "device_count": _constant(1),
        "current_device": _constant(0),
        "set_device": _constant(None),
        "_exchange_device": _constant(0),
        "_maybe_exchange_device": _constant(0),
        "get_device_properties": _get_properties,
        "mem_get_info": _get_memory_info,
        "set_per_process_memory_fraction": _set_memory_fraction,
        "memory_allocated": lambda _device=None: _allocated.value,
        "memory_reserved": lambda _device=None: _allocated.value,
        "max_memory_allocated": lambda _device=None: _peak.value,
        "max_memory_reserved": lambda _device=None: _peak.value,
        "reset_peak_memory_stats": _reset_peak,
        "empty_cache": _constant(None),
        "Stream": Stream,
        "Event": Event,
        "stream": _StreamContext,
        "current_stream": current_stream,
        "default_stream": _constant(DEFAULT_STREAM),
        "synchronize": _synchronize,
        "is_current_stream_capturing": _constant(False),
        # Random numbers come from the CPU's generator.
        "manual_seed": _constant(None),
        "manual_seed_all": _constant(None),
        "get_rng_state": lambda _device=None: torch.zeros(16, dtype=torch.uint8),
        "set_rng_state": _constant(None),
    }
    vars(torch.cuda).update(replacements)
    torch.backends.mps.is_built = lambda: not state.gpu.has_fp64
    torch.Tensor.record_stream = _constant(None)  # type: ignore[assignment, method-assign]
