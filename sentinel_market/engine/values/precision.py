"""Mixed precision: matrix products and attention run in bf16, and all that is trained stays fp32."""

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Final

import torch

from sentinel_market.engine.config.spec import Precision

DTYPES: Final[Mapping[Precision, torch.dtype]] = {"fp32": torch.float32, "bf16": torch.bfloat16}


def autocast(device: torch.device, precision: Precision) -> AbstractContextManager[object]:
    """Return the context in which a forward pass runs."""
    return nullcontext() if precision == "fp32" else torch.autocast(device.type, DTYPES[precision])
