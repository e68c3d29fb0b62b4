"""Full training of a model that has no weights yet."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from sentinel_market.protocol.messages import ValidationLossMessage
from testbed.market import Market, make_spec
from testbed.models import CONFIGS, load_test_model
from tests.integration.programs.checks import assert_complete, dropped_accounts

pytestmark = pytest.mark.chain


@pytest.mark.live
def test_two_stages_and_two_replicas_learn_from_random_weights(market: Market, tmp_path: Path) -> None:
    folder = tmp_path / "untrained"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIGS["llama-3.2"] | {"tie_word_embeddings": False}))
    model = load_test_model(folder, method="full")
    spec = make_spec(model, steps=16, stages=2, replicas=2, bits=4, learning_rate=0.01)
    verifier = market.start_verifier().party
    for slot in range(4):
        market.start_worker(slot=slot)
    job_id = market.post(spec, [verifier])

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert [len(record.work) for record in records if record.work] == [4] * 8  # So these are a local run's rounds.
    market.wait_until(lambda: 16 in [signed.message.steps for signed in market.messages(job_id, ValidationLossMessage)])
    nats = {
        signed.message.steps: signed.message.loss / 1e6 for signed in market.messages(job_id, ValidationLossMessage)
    }
    assert nats[16] < nats[0] - 1
