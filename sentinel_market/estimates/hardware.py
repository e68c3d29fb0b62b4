"""The measured speed and memory of a machine."""

from typing import Annotated, Final

from pydantic import Field

from sentinel_market.engine.config.spec import Precision
from sentinel_market.utils.blobs import JsonModel

MAX_BYTES: Final = 10**15
MIN_RATE: Final = 1000
MAX_RATE: Final = 10**17

Bytes = Annotated[int, Field(ge=0, le=MAX_BYTES)]
Rate = Annotated[int, Field(ge=MIN_RATE, le=MAX_RATE)]


class Hardware(JsonModel):
    """The figures of a machine that decide the time and the memory of a step.

    Attributes:
        device: The name of its GPU or CPU.
        gpu_bytes: The free memory of its GPU, or 0 if it computes on the CPU.
        host_bytes: Its free main memory.
        fp32_flops: Its sustained training throughput in fp32, in FLOP/s.
        half_flops: The same in bf16. A GPU without bf16 repeats `fp32_flops`.
        portable_flops: The same in the portable class, or 0 if that was not measured.
        disk_speed: The read speed of the disk with its base models, in bytes per second.
    """

    device: Annotated[str, Field(pattern=r"^[ -~]{1,64}$")]
    gpu_bytes: Bytes
    host_bytes: Bytes
    fp32_flops: Rate
    half_flops: Rate
    portable_flops: Annotated[int, Field(ge=0, le=MAX_RATE)] = 0
    disk_speed: Rate

    @property
    def has_gpu(self) -> bool:
        """Whether it computes on a GPU."""
        return self.gpu_bytes > 0

    def flops(self, precision: Precision, *, portable: bool = False) -> int:
        """Return its FLOP/s with its own kernels in this precision, or in the portable class."""
        if portable:
            return self.portable_flops
        return self.fp32_flops if precision == "fp32" else self.half_flops
