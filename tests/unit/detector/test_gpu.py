"""The detector on the simulated GPU. The other files need only torch, so that `make test-detector` can run them."""

import pytest
import torch

from sentinel_detector import Detector
from testbed.simulated_cuda import on_gpu
from tests.unit.detector.support import SHAPE, WARMUP, honest, send


@pytest.mark.slow
@on_gpu()
def test_tensors_on_a_gpu_are_checked_and_replaced_there() -> None:
    torch.manual_seed(0)
    detector = Detector(warmup=WARMUP, max_rows=16, seed=0)
    for sign in [1] * (WARMUP + 1) + [-1]:
        tensor = honest().cuda()
        ids = torch.randint(10, SHAPE[:-1]).cuda()
        result = send(detector, (sign * tensor).requires_grad_(), stage_input=tensor, token_ids=ids)
        assert (result.is_flagged, result.tensor.device) == (sign < 0, tensor.device)
