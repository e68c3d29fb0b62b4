"""A live job in bf16, on a pipeline with a middle stage."""

from pathlib import Path

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection
from testbed.localnet import LocalNet
from testbed.market import make_spec, run_market
from tests.integration.programs.checks import assert_slashed, paid_steps
from tests.integration.programs.misbehavior import lying_trainer, run_with_faulty_worker

pytestmark = pytest.mark.chain


def flip_one_bit(activation: torch.Tensor) -> torch.Tensor:
    flipped = activation.bfloat16()
    flipped.view(-1).view(torch.int16)[0] ^= 1
    return flipped.float()


@pytest.mark.soak
def test_one_flipped_bit_is_slashed_and_honest_workers_finish_the_job(
    localnet: LocalNet, model: ModelSection, tmp_path: Path
) -> None:
    spec = make_spec(model, steps=4, stages=3, bits=4, audit="all", precision="bf16")
    with run_market(localnet, tmp_path) as market:
        market.start_verifier()  # It countersigns.
        cheat, records = run_with_faulty_worker(
            market, spec, trainer=lying_trainer("activation", flip_one_bit, steps=range(2, 3))
        )

        assert_slashed(market, records[0].job, cheat)
        assert paid_steps(records) == 2
