"""A live job on preference pairs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from sentinel_market.engine.config.spec import PPM, ModelSection
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.protocol.messages import ValidationLossMessage
from testbed.localnet import LocalNet
from testbed.market import make_spec, run_market
from testbed.models import pairs
from tests.integration.programs.checks import assert_complete, assert_slashed, dropped_accounts
from tests.integration.programs.misbehavior import lying_trainer

pytestmark = pytest.mark.chain


@pytest.mark.soak
def test_more_pairs_are_ranked_correctly_and_a_cheat_is_slashed(
    localnet: LocalNet, model: ModelSection, tmp_path: Path
) -> None:
    # A new adapter adds zeros, so this reference is the base model. The judge must find it in the evidence.
    corpus = replace(pairs(), reference_adapter=make_initial_weights(model, 0, 1, seed=1))
    spec = make_spec(replace(model, seq_len=24), corpus, audit="all", objective="dpo")
    with run_market(localnet, tmp_path) as market:
        market.start_verifier()  # It countersigns.
        job_id = market.post(spec, [market.start_verifier().party], corpus=corpus)
        cheat = market.start_worker(trainer=lying_trainer("gradient", torch.neg, steps=range(3, 4))).party
        market.wait_until(lambda: market.job(job_id).claimed)
        market.start_worker()
        records = market.wait_for_end(job_id)

        assert dropped_accounts(market, records) == {cheat.account}
        assert_complete(market, spec, records)
        assert_slashed(market, job_id, cheat)

        def read_accuracies() -> dict[int, int | None]:
            messages = (signed.message for signed in market.messages(job_id, ValidationLossMessage))
            return {message.steps: message.accuracy_ppm for message in messages}

        after = market.wait_until(lambda: read_accuracies().get(10))
        assert read_accuracies()[0] == 0  # Every pair is a tie.
        assert after >= 0.8 * PPM
