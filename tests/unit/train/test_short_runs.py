"""A short run learns as much in the rounds of a network as without them."""

import pytest

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from testbed.models import write_model
from tests.unit.submitter.support import chat_rows

pytestmark = pytest.mark.slow


def test_one_round_keeps_the_fall_in_validation_loss(tmp_path, monkeypatch):
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    base = write_model(tmp_path / "base", changes={"num_hidden_layers": 1})
    byte_tokenizer().save_pretrained(base)

    def measure_fall(out, **options):
        options |= {"steps": 8, "warmup_steps": 0, "learning_rate": 1e-3, "max_tokens": 1}
        points = sentinel_market.tune(base, chat_rows(80), out=tmp_path / out, **options).record.validation
        return points[0].loss - points[-1].loss

    assert measure_fall("round", local_steps=8) == pytest.approx(measure_fall("plain"), rel=0.02)
