"""The quote of a job on preference pairs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.steps.inputs import read_corpus, train_batch
from sentinel_market.submitter import Options, Quote
from sentinel_market.submitter.quoting.quote import make_quote
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.planning.data import rebuild_data
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.utils.errors import UserError
from testbed.models import write_model
from tests.unit.submitter.support import NETWORK, chat_rows, continue_from, write_rows

pytestmark = pytest.mark.slow

ROWS = [{"prompt": f"Is {number} a number?", "chosen": "Yes.", "rejected": "No."} for number in range(100)]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = write_model(tmp_path_factory.mktemp("base"))
    byte_tokenizer().save_pretrained(folder)
    return folder


def quote(base: Path, data: Any = ROWS, **options: Any) -> Quote:
    return make_quote(prepare_run(str(base), data, Options(**{"objective": "dpo"} | options)), NETWORK)


def test_the_quote_counts_pairs_and_shows_one(base: Path) -> None:
    quoted = quote(base, beta=0.2)
    text = " ".join(str(quoted).split())
    assert "chosen Yes.<|end|> rejected No.<|end|>" in text
    assert "DPO with beta 0.2." in text
    assert "loss is computed on" not in text
    assert train_batch(quoted.spec, read_corpus(quoted.spec, quoted.data), 0, 0).num_targets == 8


def test_the_reference_costs_a_forward_pass_and_the_learning_rate_is_lower(base: Path) -> None:
    quoted, plain = quote(base), quote(base, chat_rows(100), objective="sft")
    assert quoted.spec.training.learning_rate == pytest.approx(plain.spec.training.learning_rate / 10)
    assert quoted.workload.num_passes == plain.workload.num_passes + 1


@pytest.mark.parametrize(("options", "way_out"), [({"method": "full"}, "--method lora"), ({"stages": 2}, "--stages 1")])
def test_what_has_no_reference_is_refused(base: Path, options: dict[str, Any], way_out: str) -> None:
    with pytest.raises(UserError, match=way_out):
        quote(base, **options)


def test_a_continued_job_keeps_the_objective(base: Path, tmp_path: Path) -> None:
    first = quote(base, write_rows(tmp_path / "pairs.jsonl", ROWS), beta=0.2)
    assert rebuild_data(first.spec, first.source).to_bytes() == first.data
    training = continue_from(first).spec.training
    assert training.objective == "dpo"
    assert training.beta == 0.2
    with pytest.raises(UserError, match="objective cannot become 'sft'"):
        continue_from(first, objective="sft")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"beta": 0}, "beta is 0; it must be from 0.001 to 10"),
        ({"beta": 11}, "beta is 11; it must be from 0.001 to 10"),
        ({"beta": 1, "objective": "sft", "data": chat_rows(100)}, "choose another --objective"),
    ],
)
def test_a_wrong_hyperparameter_is_refused(base: Path, options: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        quote(base, **options)
