"""The quote of a job on preference pairs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from sentinel_market.submitter import Options, Quote, read_options
from sentinel_market.submitter.quoting.quote import EarlierJob, make_quote, quote_continuation
from sentinel_market.submitter.quoting.request import LOCAL_RULES
from sentinel_market.train.config.spec import StartSection
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.engine.inputs import job_batch, read_corpus
from sentinel_market.train.planning.data import rebuild_data
from sentinel_market.utils.errors import UserError
from tests.support.models import write_model
from tests.unit.submitter.support import chat_rows, write_rows

ROWS = [{"prompt": f"Is {number} a number?", "chosen": "Yes.", "rejected": "No."} for number in range(100)]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = write_model(tmp_path_factory.mktemp("base"))
    byte_tokenizer().save_pretrained(folder)
    return folder


def quote(base: Path, data: Any = ROWS, **options: Any) -> Quote:
    return make_quote(str(base), data, Options(**{"objective": "dpo"} | options), rules=LOCAL_RULES)


def test_the_quote_counts_pairs_and_shows_one(base: Path) -> None:
    quoted = quote(base, objective_args={"beta": 0.2})
    text = " ".join(str(quoted).split())
    assert "chosen Yes.<|end|> rejected No.<|end|>" in text
    assert "DPO with beta 0.2." in text
    assert "loss is computed on" not in text
    assert job_batch(quoted.spec, read_corpus(quoted.spec, quoted.data), 0, 0).num_targets == 8


def test_the_reference_costs_a_forward_pass_and_the_learning_rate_is_lower(base: Path) -> None:
    quoted, plain = quote(base), quote(base, chat_rows(100), objective=None)
    assert quoted.spec.training.learning_rate == pytest.approx(plain.spec.training.learning_rate / 10)
    assert quoted.workload.num_passes == plain.workload.num_passes + 1


@pytest.mark.parametrize(("options", "way_out"), [({"method": "full"}, "--method lora"), ({"stages": 2}, "--stages 1")])
def test_what_has_no_reference_is_refused(base: Path, options: dict[str, Any], way_out: str) -> None:
    with pytest.raises(UserError, match=way_out):
        quote(base, **options)


def test_a_continued_job_keeps_the_objective(base: Path, tmp_path: Path) -> None:
    first = quote(base, write_rows(tmp_path / "pairs.jsonl", ROWS), objective_args={"beta": 0.2})
    data = rebuild_data(first.spec, first.source)
    start = StartSection(checkpoint="a" * 64, steps=2, sequences=16)
    earlier = EarlierJob(spec=first.spec, source=first.source, data=data, start=start, blobs=())
    training = quote_continuation(earlier, Options(), rules=LOCAL_RULES).spec.training
    assert (training.objective, training.objective_args) == ("dpo", {"beta": 0.2})
    with pytest.raises(UserError, match="objective is 'dpo' in the earlier job"):
        quote_continuation(earlier, Options(objective="sft"), rules=LOCAL_RULES)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"objective_args": {"tau": 1}}, "has no hyperparameter 'tau'; it has beta"),
        ({"objective_args": {"beta": 11}}, "beta is 11; it must be from 0.001 to 10"),
        ({"objective_args": {"beta": 1}, "objective": None, "data": chat_rows(100)}, "choose another --objective"),
    ],
)
def test_a_wrong_hyperparameter_is_refused(base: Path, options: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        quote(base, **options)


def test_a_file_of_options_can_set_a_hyperparameter(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text("objective_args = { beta = 0.2 }")
    assert read_options(tmp_path / "job.toml").objective_args == {"beta": 0.2}
