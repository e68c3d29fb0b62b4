"""A run stops if most rows would be dropped, and it leaves a test split alone."""

from pathlib import Path
from typing import Any

import datasets
import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.loading.sources import open_source
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.support import jsonl, marked_texts, report_text, user, write

TOKENIZER = byte_tokenizer()


def make_rows(count: int, word: str = "train", **columns: Any) -> list[dict[str, Any]]:
    return [{"prompt": f"{word} {number}", "completion": "a", **columns} for number in range(count)]


def run(data: Any, **settings: Any) -> PreparedData:
    return prepare_with(data, TOKENIZER, **{"max_seq_len": 64} | settings)


def read_validation(prepared: PreparedData) -> str:
    return " ".join(marked_texts(prepared.corpus.validation, TOKENIZER))


@pytest.mark.parametrize(
    ("bad_row", "cause"),
    [
        ({"event": user("q")}, r"lacks the columns of an example; name the right columns with --map \(it has: event\)"),
        ({"prompt": "", "completion": "a"}, "the column prompt is empty; correct or remove these rows"),
        ({"prompt": "q" * 70, "completion": "a"}, "longer than 64 tokens; use longer sequences"),
        ({"prompt": "q", "completion": "a", "correct": False}, "excludes it from training; add --map label=correct"),
    ],
)
def test_the_run_stops_if_over_half_of_the_rows_are_dropped(bad_row: dict[str, Any], cause: str) -> None:
    assert len(run(make_rows(5) + [bad_row] * 5).report.dropped) == 1
    with pytest.raises(ConfigError, match=rf"^6 of 11 rows of the list would be dropped: in row 6 .* 5 more.*{cause}"):
        run(make_rows(5) + [bad_row] * 6)


def test_the_reasons_add_up() -> None:
    with pytest.raises(ConfigError, match=r"^6 of 11 rows"):
        run(make_rows(5) + make_rows(3, "q" * 70) + make_rows(3, completion=""))


def test_each_source_and_the_validation_set_count_on_their_own() -> None:
    good = write("good.jsonl", jsonl(make_rows(40)))
    bad = write("bad.jsonl", jsonl(make_rows(4, "other") + make_rows(6, completion="")))
    for data, settings in (([good, bad], {}), (good, {"validation": bad})):
        with pytest.raises(ConfigError, match=r"^6 of 10 rows of bad\.jsonl"):
            run(data, **settings)


def test_the_rows_of_later_blocks_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", 10 * 64)
    with pytest.raises(ConfigError, match=r"^30 of 42 rows"):
        run(make_rows(12) + make_rows(30, completion=""))


def test_rows_that_are_in_the_validation_set_count() -> None:
    with pytest.raises(ConfigError, match=r"^8 of 10 rows.*also in the validation set; pass other data"):
        run(make_rows(10), validation=make_rows(8))


@pytest.mark.parametrize("row", [{"a": "b", "c": "d"}, {"prompt": "q", "chosen": "a", "rejected": "b"}])
def test_the_rows_of_a_table_that_is_left_out_count(row: dict[str, str]) -> None:
    write("data/small.jsonl", jsonl(make_rows(5)))
    write("data/large.jsonl", jsonl([row] * 30))
    with pytest.raises(ConfigError, match=r"^30 of 35 rows of data .*large\.jsonl.*pass only the other files"):
        run("data")


@pytest.mark.parametrize(
    ("name", "header", "row", "empty_row"),
    [("a.csv", "prompt,completion\n", "q{},a\n", ",\n"), ("a.jsonl", "", '{{"text": "t{}"}}\n', '{"text": " "}\n')],
)
def test_empty_rows_do_not_count(name: str, header: str, row: str, empty_row: str) -> None:
    rows = [row.format(number) + empty_row * 3 for number in range(4)]
    prepared = run(write(name, header + "".join(rows)), validation=0)
    assert len(marked_texts(prepared.corpus.train, TOKENIZER)) == 4
    assert "and 11 more: all its cells are empty" in report_text(prepared)


@pytest.mark.parametrize(("num_good", "problem"), [(2, "^3 of 5 rows"), (0, "^no row")])
def test_empty_rows_do_not_hide_empty_answers(num_good: int, problem: str) -> None:
    empty_rows = [{"prompt": "", "completion": ""}] * 9
    with pytest.raises(ConfigError, match=f"{problem}.*the column completion is empty"):
        run(make_rows(num_good) + make_rows(3, completion="") + empty_rows)


def test_rows_that_the_user_excludes_do_not_count() -> None:
    rows = make_rows(4, correct=True) + make_rows(9, "wrong", correct=False)
    assert len(marked_texts(run(rows, mapping="label=correct", validation=0).corpus.train, TOKENIZER)) == 4


@pytest.mark.parametrize("form", ["folder", "splits", "column"])
def test_a_test_split_is_used_only_if_it_is_named(form: str) -> None:
    splits = {"train": make_rows(20), "test": make_rows(30, "held")}
    data: Any = "data"
    for name, rows in splits.items():
        write(f"data/{name}.jsonl", jsonl(rows))
    if form == "splits":
        data = datasets.DatasetDict({name: datasets.Dataset.from_list(rows) for name, rows in splits.items()})
    if form == "column":
        data = write("all.jsonl", jsonl(make_rows(20, split="train") + make_rows(30, "held", split="test")))

    prepared = run(data)
    assert "train" in read_validation(prepared)
    assert "held" not in read_validation(prepared) + " ".join(marked_texts(prepared.corpus.train, TOKENIZER))
    advice = "a file of their own" if form == "column" else "unless --validation names it"
    assert advice in report_text(prepared)

    asked = run(data, validation=data)
    assert read_validation(asked).count("held") == 30
    assert "stays unused" not in report_text(asked)
    assert form == "column" or "test" in open_source(data).evaluation_files[0].name


@pytest.mark.parametrize("spelling", ["./all.jsonl", "{folder}/all.jsonl", "~/all.jsonl"])
def test_any_path_of_the_file_names_its_test_rows(spelling: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(Path.cwd()))
    data = write("all.jsonl", jsonl(make_rows(20, split="train") + make_rows(5, "held", split="test")))
    prepared = run(data, validation=spelling.format(folder=Path.cwd()))
    assert prepared.report.validation_from == "the rows of the test split"


def test_many_test_files_get_one_line_in_the_report() -> None:
    for name in ("train", "test/a", "test/b", "test/c"):
        write(f"data/{name}.jsonl", jsonl(make_rows(20, name)))
    (line,) = run("data").report.left_out
    assert "data/test/a.jsonl and 2 more" in line


def test_the_report_does_not_ask_to_name_a_file_that_is_named() -> None:
    rows = make_rows(20, split="train") + make_rows(5, "dev", split="validation") + make_rows(5, "held", split="test")
    data = write("all.jsonl", jsonl(rows))
    report = report_text(run(data, validation=data))
    assert "split says test" in report
    assert "unless --validation names it" not in report
