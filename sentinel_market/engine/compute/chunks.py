"""The sizes of the chunks in which a step handles its largest tensors. They bound its memory, and affect its bits."""

from typing import Final

MAX_LOGITS: Final = 1 << 25
"""The most logits that are in memory at once. A long sequence's logits would be larger than a small model."""

HOST_VECTOR_CHUNK: Final = 1 << 18
"""The elements of a flat vector that one CPU core handles at a time, in its cache. Audit keys depend on it."""
DEVICE_VECTOR_CHUNK: Final = 1 << 23
"""The same for a GPU, where it changes no bit. A kernel of this size takes longer than Python needs to launch it."""
TABLE_CHUNK: Final = 1 << 22
"""The elements of the embedding or the head that a local step clips and updates at a time."""
PINNED_BUFFER_BYTES: Final = 1 << 25
"""The size of each of the two buffers through which streamed layers pass to a GPU. It changes no bit."""

# For a larger chunk, glibc would map fresh pages at each allocation, which is slow.
_CPU_DECODED_ELEMENTS: Final = 1 << 22
# Python launches several kernels for each chunk. This size holds any matrix in a layer of an 8B model.
_GPU_DECODED_ELEMENTS: Final = 1 << 26


def max_decoded_elements(device_type: str) -> int:
    """Return the number of weights that a device of this type, such as `cpu` or `cuda`, decodes at once."""
    return _CPU_DECODED_ELEMENTS if device_type == "cpu" else _GPU_DECODED_ELEMENTS
