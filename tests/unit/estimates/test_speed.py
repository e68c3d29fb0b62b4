"""The speed that a GPU lists."""

import pytest

from lab.harness.step_count import count_delivered_flops, count_listed_flops
from sentinel_market.estimates.speed import choose_timed_model
from testbed.machines import MACHINES
from testbed.shapes import llama_spec
from testbed.simulated_cuda import Gpu, call_on_gpu


@pytest.mark.slow
def test_a_card_lists_what_it_delivers_on_8b_and_what_the_forecasts_assume() -> None:
    spec = llama_spec("8B", quantization="none", seq_len=2048)
    small_card = Gpu(has_values=False, memory_gib=4)
    listed = call_on_gpu(small_card, count_listed_flops, choose_timed_model("cuda"), spec)
    delivered = call_on_gpu(Gpu(has_values=False), count_delivered_flops, spec)

    assert listed == pytest.approx(delivered, rel=0.1)
    assert listed == pytest.approx(MACHINES["24gb"].half_flops, rel=0.02)
