"""Which files and rows are trained on, which are held out, and which are named as unused."""

import re
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pandas
import pyarrow
import pytest

from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.support import OTHER_ROW, assistant, jsonl, marked_texts, report_text, user, write
from tests.unit.train.data.templates import get_tokenizer

TOKENIZER = get_tokenizer("qwen3")


def run(data: Any, **settings: Any) -> PreparedData:
    return prepare_with(data, TOKENIZER, max_seq_len=512, **settings)


def rows_about(word: str, **columns: Any) -> list[dict[str, Any]]:
    return [{"prompt": f"q{number}", "completion": f"#{word}", **columns} for number in range(3)]


def words_in(part: Sequences) -> set[str]:
    return set(re.findall(r"#(\w+)", " ".join(marked_texts(part, TOKENIZER))))


def words_by_split(prepared: PreparedData) -> tuple[set[str], set[str]]:
    return words_in(prepared.corpus.train), words_in(prepared.corpus.validation)


def conversation(number: int, turns: int = 3) -> dict[str, Any]:
    pairs = ((user(f"#chat{number} {turn}"), assistant(f"a{turn}")) for turn in range(turns))
    return {"messages": [message for pair in pairs for message in pair]}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "rows",
    [
        [conversation(number) for number in range(10)],
        [conversation(number, turns) for turns in (3, 1, 2) for number in range(10)],
        [{"text": f"#row{number} " * (600 if number < 5 else 60)} for number in range(10)],
    ],
    ids=["a document for each turn", "a row for each turn", "a row in pieces"],
)
def test_a_conversation_is_never_in_both_parts(rows: list[dict[str, Any]], seed: int) -> None:
    train, validation = words_by_split(run(rows, validation=0.25, seed=seed))
    whole_words = {word for word in train | validation if word[-1].isdigit()}
    assert len(whole_words) == 10
    assert validation & whole_words
    assert not train & validation & whole_words


def test_chats_with_the_same_greeting_are_different_conversations() -> None:
    rows = [
        {"messages": [user("Hi"), assistant("Hello"), user(f"#chat{number}"), assistant("a")]} for number in range(9)
    ]
    assert [len(part) for part in words_by_split(run(rows))] == [8, 1]
    greeting = {"messages": [user("Hi"), assistant("Hello")]}
    assert len(words_by_split(run([greeting, *rows]))[0]) >= 8
    assert len(words_by_split(run(rows, validation=[greeting]))[0]) == 9


def test_beginnings_and_continuations_of_validation_chats_are_not_trained_on() -> None:
    rows = [conversation(0, 1), conversation(0, 3), conversation(1), conversation(2)]
    prepared = run(rows, validation=[conversation(0, 2)])
    assert words_by_split(prepared) == ({"chat1", "chat2"}, {"chat0"})
    assert "Dropped row 1 of the list and 1 more: also in the validation set." in report_text(prepared)


@pytest.mark.parametrize(
    ("files", "train", "validation", "unused"),
    [
        (["train", "valid", "test"], [0], [1], [2]),
        (["data", "val", "my_testSet"], [0], [1], [2]),
        (["train-00000-of-00002", "train-00001-of-00002", "dev-00000", "all"], [0, 1], [2], [3]),
        (["train/a", "train/test_of_strength", "dev/a", "eval/a"], [0, 1], [2], [3]),
        (["training_data", "training_data_val"], [0], [1], []),
        (["training/train", "training/dev", "training/test"], [0], [1], [2]),
        (["data", "dev", "evals/a"], [0], [1], [2]),
        (["sft_train", "held_out"], [0], [1], []),
        (["contest", "latest", "val"], [0, 1], [2], []),
    ],
)
def test_a_folder_keeps_its_own_splits(
    files: list[str], train: list[int], validation: list[int], unused: list[int]
) -> None:
    paths = [write(f"d/{name}.jsonl", jsonl(rows_about(f"file{index}"))) for index, name in enumerate(files)]
    for source in ("d", "d/**/*.jsonl"):
        prepared = run(source)
        assert words_by_split(prepared) == (
            {f"file{index}" for index in train},
            {f"file{index}" for index in validation},
        )
        assert [sentence.split()[0] for sentence in prepared.report.left_out] == [paths[index] for index in unused]
        assert f"more tokens of {paths[validation[0]]}" in report_text(prepared)


def test_a_test_file_is_not_trained_on_when_other_data_is_validation() -> None:
    for name in ("train", "test", "dev"):
        write(f"d/{name}.jsonl", jsonl(rows_about(name)))
    prepared = run("d", validation="d/test.jsonl")
    assert words_by_split(prepared) == ({"train"}, {"test"})
    assert prepared.report.left_out == ["d/dev.jsonl is used for neither training nor validation"]
    assert words_by_split(run("d/train.jsonl", validation="d")) == ({"train"}, {"dev"})
    assert words_by_split(run("d/test.jsonl"))[0] == {"test"}
    Path("d/train.jsonl").unlink()
    with pytest.raises(ConfigError, match="has only validation and test data"):
        run("d")


def test_a_validation_file_without_answers_is_named() -> None:
    write("d/train.jsonl", jsonl(rows_about("train")))
    write("d/dev.jsonl", jsonl([{"prompt": "q", "completion": None}]))
    prepared = run("d")
    assert words_by_split(prepared) == ({"train"}, {"train"})
    assert "Left out: no row of d/dev.jsonl can be used" in report_text(prepared)


@pytest.mark.parametrize(
    ("names", "validation"),
    [
        (["wiki.train", "wiki.valid"], 1),
        (["story", "valid"], 1),
        (["story", "dev/chapter"], 1),
        (["train-to-bern", "story", "val"], 2),
    ],
)
def test_plain_texts_have_splits_too(names: list[str], validation: int) -> None:
    for index, name in enumerate(names):
        write(f"d/{name}.txt", f"A #file{index}")
    assert words_by_split(run("d")) == ({f"file{index}" for index in range(validation)}, {f"file{validation}"})


def test_a_story_about_a_test_is_no_split() -> None:
    for name in ("driving-test", "story", "tale"):
        write(f"d/{name}.txt", f"A #{name}")
    assert run("d").report.validation_from == ""


def test_two_titles_among_many_are_no_pair_of_splits() -> None:
    for index, name in enumerate(["night-train", "driving-test", *range(30)]):
        write(f"d/{name}.txt", f"A #file{index}")
    assert run("d").report.files == 32


def test_a_topic_is_no_split() -> None:
    for name in ("sales", "dog_training"):
        write(f"d/{name}.jsonl", jsonl(rows_about(name)))
    assert words_by_split(run("d"))[0] == {"sales", "dog_training"}


def test_a_saved_data_set_is_read_without_its_cache_and_with_its_class_names() -> None:
    features = datasets.Features(prompt=datasets.Value("string"), completion=datasets.ClassLabel(names=["#no", "#yes"]))
    dataset = datasets.Dataset.from_list([{"prompt": f"q{number}", "completion": 1} for number in range(3)], features)
    assert words_by_split(run(dataset))[0] == {"yes"}
    datasets.Dataset.from_list(rows_about("saved")).save_to_disk("d")
    datasets.load_from_disk("d").map(lambda _: {"completion": "#mapped"})
    assert words_by_split(run("d")) == ({"saved"}, {"saved"})


def test_a_column_can_name_the_split() -> None:
    rows = [row for split in ("train", "test", "validation") for row in rows_about(split, split=split)]
    prepared = run(rows)
    assert words_by_split(prepared) == ({"train"}, {"validation"})
    assert "Dropped row 4 of the list and 2 more: the column split says test" in report_text(prepared)
    assert "Columns not used: split." in report_text(run(rows[3:6]))


def test_every_file_of_a_folder_is_used_or_named() -> None:
    write("d/chats.jsonl", jsonl(rows_about("chats")))
    others = {
        "README.md": "#WRONG",
        "make_data.py": "print('#WRONG')",
        "pairs.jsonl": jsonl([{"prompt": "q", "chosen": "a", "rejected": "#WRONG"}]),
        "chats.jsonl.bak": jsonl(rows_about("WRONG")),
        ".cache/old.jsonl": jsonl(rows_about("WRONG")),
    }
    for name, content in others.items():
        write(f"d/{name}", content)
    Path("d/gone.jsonl").symlink_to("nowhere")
    Path("d/loop").symlink_to(".")
    prepared = run("d")
    assert words_by_split(prepared) == ({"chats"}, {"chats"})
    named = {sentence.split()[0] for sentence in prepared.report.left_out}
    assert named == {f"d/{name.partition('/')[0]}" for name in [*others, "gone.jsonl", "loop"]}


def test_a_shard_with_one_bad_byte_is_not_left_out() -> None:
    write("d/a.jsonl", jsonl(rows_about("a")))
    write("d/b.jsonl", jsonl(rows_about("b")).encode() + b'{"text": "caf\xe9"}')
    with pytest.raises(ConfigError, match=r"line 4 of d/b\.jsonl is not UTF-8"):
        run("d")


def test_many_unused_files_are_counted_and_all_are_in_the_json() -> None:
    write("d/chats.jsonl", jsonl(rows_about("chats")))
    for number in range(30):
        write(f"d/{number}.txt", "note")
    report = run("d").report
    assert report.sentences()[-1] == "And 10 more: --dry-run --json lists all."
    assert len(report.to_json()["left_out"]) == 30


def calling(name: str, **arguments: Any) -> dict[str, Any]:
    call = {"type": "function", "function": {"name": name, "arguments": arguments}}
    return {"messages": [user(name), assistant(None, tool_calls=[call])]}


ROWS = [calling("hours", shop=2), calling("weather", city="Bern"), conversation(0), conversation(1)]


def test_lists_and_data_sets_give_the_corpus_of_the_file() -> None:
    """Arrow gives every call the arguments of all calls, as nulls. These must not be learned."""
    wanted = run(write("a.jsonl", jsonl(ROWS))).corpus.digest
    dataset = datasets.Dataset.from_list(ROWS)
    dataset.to_parquet("a.parquet")
    dataset.save_to_disk("saved")
    for data in (ROWS, tuple(ROWS), dataset, dataset.with_format("numpy"), Path("a.parquet"), "saved"):
        assert run(data).corpus.digest == wanted


def test_a_data_set_keeps_its_splits_and_its_transform() -> None:
    splits = {name: datasets.Dataset.from_list(rows_about(name)) for name in ("train_sft", "val_sft")}
    both = datasets.DatasetDict(splits)
    both.save_to_disk("saved")
    assert words_by_split(run(both)) == words_by_split(run("saved")) == ({"train_sft"}, {"val_sft"})
    changed = splits["train_sft"].with_transform(lambda batch: {**batch, "completion": ["#new"] * len(batch["prompt"])})
    assert words_by_split(run(changed))[0] == {"new"}


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_data_set_in_a_mixture_keeps_its_class_names(is_stream):
    features = datasets.Features(prompt=datasets.Value("string"), completion=datasets.ClassLabel(names=["#no", "#yes"]))
    dataset = datasets.Dataset.from_list([{"prompt": f"q{number}", "completion": 1} for number in range(9)], features)
    mixture = [dataset.to_iterable_dataset() if is_stream else dataset, write("b.jsonl", jsonl(rows_about("other")))]
    assert words_by_split(run(mixture))[0] == {"yes", "other"}


@pytest.mark.parametrize("kind", ["pandas", "arrow", "torch"])
def test_the_format_of_a_stream_changes_no_row(kind):
    stream = datasets.Dataset.from_list(rows_about("a")).to_iterable_dataset()
    assert run(stream.with_format(kind)).corpus.digest == run(stream).corpus.digest


def test_arrays_in_a_list_are_read() -> None:
    rows = [{"input_ids": np.array([70, 71, number]), "labels": np.array([-100, -100, number])} for number in (72, 73)]
    assert run(rows).report.trained_tokens == 1


@pytest.mark.parametrize(
    ("data", "sentence"),
    [
        ([], "the list is empty"),
        ([OTHER_ROW, 5], "row 2 of the list is a int"),
        ({"text": ["a", "b"]}, "the dict cannot be read as data"),
        (iter([OTHER_ROW]), "cannot be read as data"),
    ],
)
def test_data_in_memory_that_cannot_be_used(data: Any, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        run(data)


def test_a_table_in_memory_gives_the_corpus_of_its_rows() -> None:
    rows = rows_about("a")
    frame, table = pandas.DataFrame(rows, index=[7, 3, 5]), pyarrow.Table.from_pylist(rows)
    assert run(frame).corpus.digest == run(table).corpus.digest == run(rows).corpus.digest
    assert run(pandas.DataFrame(ROWS)).corpus.digest == run(ROWS).corpus.digest
    assert words_by_split(run(rows_about("b"), validation=frame)) == ({"b"}, {"a"})
    assert len(run([frame, table], validation=0).report.sources) == 2


def test_a_data_frame_may_have_a_column_of_mixed_types() -> None:
    assert run(pandas.DataFrame({"text": ["one", "two"], "id": [1, "b"]})).report.rows == 2


@pytest.mark.parametrize("name", ["train.bin", "train.npy"])
def test_the_advice_for_a_file_of_token_ids_works(name: str) -> None:
    ids = np.array([[70, 71, 256], [72, 73, 256]], np.uint16)
    with pytest.raises(ConfigError, match=f"{name} .*token ids.* input_ids .*Parquet"):
        run(write(name, ids.tobytes()))
    pandas.DataFrame({"input_ids": list(ids)}).to_parquet("ids.parquet")
    assert run("ids.parquet", validation=0).report.tokens == 4


@pytest.mark.parametrize("column", ["content", "raw_content", "code", "document"])
def test_the_usual_columns_of_corpora_work_or_can_be_mapped(column: str) -> None:
    rows = [{"path": f"src/{name}.py", "lang": "Python", column: f"#{name}"} for name in "ab"]
    mapping = f"text={column}" if "content" not in column else ""
    if mapping:
        with pytest.raises(ConfigError, match=rf"\(it has: path, lang, {column}\).*text="):
            run(rows)
    assert run(rows, mapping=mapping).corpus.digest == run([{"text": row[column]} for row in rows]).corpus.digest
