"""Data as people have it: what the model learns from it, and the sentence that the user gets."""

import gzip
import io
import json
import re
from itertools import compress
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest
from tokenizers.processors import TemplateProcessing
from transformers import AutoTokenizer

from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.train.data.tokenization.encoder import prompt_tokens
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.support import jsonl, report_text, unpack_tokens, write

TOKENIZER = byte_tokenizer()
JPEG = b"\xff\xd8\xff\xe0\0\x10JFIF\0"


def parquet(rows: Any) -> bytes:
    file = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file)
    return file.getvalue()


def pair(prompt: Any, completion: Any) -> dict[str, Any]:
    return {"prompt": prompt, "completion": completion}


def chat(*turns: Any) -> list[dict[str, Any]]:
    return [{"role": ("user", "assistant")[i % 2], "content": turn} for i, turn in enumerate(turns)]


def run(source: str, tokenizer: Any = TOKENIZER, **settings: Any) -> PreparedData:
    prepared = prepare_with(source, tokenizer, **{"max_seq_len": 512} | settings)
    Corpus.from_bytes(prepared.corpus.to_bytes(), seq_len=prepared.corpus.seq_len, vocab_size=len(tokenizer))
    return prepared


def refusal(source: str, **settings: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        run(source, **settings)
    return str(caught.value)


def unpack(part: Sequences) -> list[tuple[str, str]]:
    """Return each document's whole text, and the part of it that has a loss."""
    documents = unpack_tokens(part)
    return [(TOKENIZER.decode(ids), TOKENIZER.decode(list(compress(ids, learned)))) for ids, learned in documents]


def documents(prepared: PreparedData) -> list[tuple[str, str]]:
    return sorted(unpack(prepared.corpus.train) + unpack(prepared.corpus.validation))


def expected(pairs: Any) -> list[tuple[str, str]]:
    return sorted((f"<|user|>{q}<|end|><|assistant|>{a}<|end|>", f"{a}<|end|>") for q, a in pairs)


PAIRS = [(f"q{i}", f"ä\n{i}") for i in range(3)]
ROWS = [pair(q, a) for q, a in PAIRS]
CSV = "prompt,completion\n" + "".join(f'{q},"{a}"\n' for q, a in PAIRS)
FORMATS = {
    "pairs.jsonl": jsonl(ROWS),
    "messages.jsonl": jsonl({"messages": chat(q, a)} for q, a in PAIRS),
    "bare.jsonl": jsonl(chat(q, a) for q, a in PAIRS),
    "parts.jsonl": jsonl({"messages": chat([{"type": "text", "text": q}], a)} for q, a in PAIRS),
    "turns.jsonl": jsonl(pair(chat(q), chat(q, a)[1:]) for q, a in PAIRS),
    "sharegpt.json": jsonl(
        {"conversations": [{"from": "human", "value": q}, {"from": "gpt", "value": a}]} for q, a in PAIRS
    ),
    "alpaca.json": json.dumps([{"instruction": q, "input": "", "output": a} for q, a in PAIRS], indent=1),
    "pairs.csv": CSV,
    "spaces.csv": CSV.replace(",", ", "),
    "bars.csv": CSV.replace(",", "|"),
    "pairs.tsv": CSV.replace(",", "\t"),
    "excel.CSV": CSV.replace(",", ";").replace("prompt", "Prompt"),
    "pairs.parquet": parquet(ROWS),
    "messages.parquet": parquet([{"messages": chat(q, a)} for q, a in PAIRS]),
    "pairs.jsonl.gz": gzip.compress(jsonl(ROWS).encode()),
    "utf16.csv": CSV.encode("utf-16"),
    "utf16be.csv": ("\ufeff" + CSV).encode("utf-16-be"),
    "bom.csv": CSV.encode("utf-8-sig"),
    "crlf.csv": CSV.replace("\n", "\r\n"),
}


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_gives_the_same_examples(name: str) -> None:
    prepared = run(write(name, FORMATS[name]))
    assert documents(prepared) == expected(PAIRS)
    assert prepared.report.sentences() == [
        "Read 3 rows from 1 file.",
        "The training set has 18 text tokens in 2 sequences of 16.",
        "The loss is computed on 10 of these tokens (55 %).",
        "The validation set has 9 more tokens.",
    ]


REFUSED = {
    "cat.jpg": (JPEG, "line 1 of {} has NUL bytes, as a binary file does"),
    "a.pdf": ("%PDF-1.4", "{} is a PDF or RTF document"),
    "nul.txt": ("a\0b", "line 1 of {} has NUL bytes"),
    "latin.txt": (b"a\ncaf\xe9", "line 2 of {} is not UTF-8"),
    "empty.jsonl": ("", "{} is empty; put your texts or examples in it"),
    "blank.txt": (" \n", "{} is empty; put your texts or examples in it"),
    "head.csv": ("text\n", "{} is empty; put your texts or examples in it"),
    "cut.gz": (gzip.compress(b"text")[:-5], "{} is a damaged .gz file; copy or download it again"),
    "cut.parquet": (parquet(ROWS)[:-5], "{} is not a complete Parquet or Arrow file; copy or download it again"),
    "open.jsonl": ('{}\n{"text": "a"\n{}', "line 2 of {} is not valid JSON; correct or remove it"),
    "array.json": ("[\n{},\n{x}]", "line 3 of {} is not valid JSON; correct or remove it"),
    "deep.json": ("[" * 100_000, "line 1 of {} is not valid JSON; correct or remove it"),
    "comma.csv": (
        "text\na,b",
        "line 2 of {} does not fit the header in line 1; its cells are ['a', 'b']",
    ),
    "quote.csv": (
        'text\n"a\nb',
        'line 2 of {} seems to have a stray ", whose cell reaches to line 3; quote the whole cell',
    ),
    "twice.csv": ("text,text\na,b", "{} has the column 'text' twice; rename or remove one of them"),
    "lfs.txt": (
        "version //git-lfs/v1\noid sha256:00\nsize 9",
        "{} is only a Git LFS pointer; get the data with `git lfs pull`",
    ),
    "rows.txt": (
        jsonl(ROWS),
        "{} contains JSON",
    ),
    "stray.tsv": (
        'prompt\tcompletion\na\t"b\nc\td\te"\n',
        'line 2 of {} seems to have a stray ", whose cell reaches to line 3; quote the whole cell',
    ),
    "null.jsonl": ('{"text": null}', "no row of {} can be used: all its cells are empty; correct the rows"),
    "one.jsonl": (
        jsonl(ROWS[:1] * 5),
        "{} is too small",
    ),
    "body.csv": (
        "n,my body\n1,a",
        "{} matches no known dataset format (it has: n, my body); name the columns with --map",
    ),
    "talk.jsonl": (
        jsonl([{"talk": chat("q", "a")}]),
        "{} matches no known dataset format (it has: talk); name the columns with --map",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_file_that_cannot_be_used(name: str) -> None:
    content, sentence = REFUSED[name]
    assert refusal(write(name, content)).startswith(sentence.format(name))


def test_unknown_columns_are_listed_and_can_be_mapped() -> None:
    write("d/README.md", "About the data")
    write("d/a.jsonl", jsonl({"topic": "x", "reply": a, "question": q} for q, a in PAIRS))
    mapping = "prompt=question,completion=reply"
    advice = "(it has: topic, reply, question); name the columns with --map"
    assert refusal("d").startswith(f"d/a.jsonl matches no known dataset format {advice}")
    assert refusal("d", mapping="text=body").startswith(f"d/a.jsonl has no column body {advice}")
    assert documents(run("d", mapping=mapping)) == expected(PAIRS)


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        (
            {"mapping": "prompt=q,text=a"},
            "--map prompt=q,text=a is not valid; write prompt=COLUMN,",
        ),
        ({"mapping": "text"}, "--map text is not valid"),
        ({"mapping": "text=a,text=b"}, "--map text=a,text=b has text= twice"),
        ({"mapping": "prompt=a,completion=a"}, "--map prompt=a,completion=a has the column a twice"),
        ({"seq_len": 513}, "the sequence length 513 does not fit the model; choose 1 to 512"),
        ({"seq_len": 4}, "every prompt of a.csv is longer than 4 tokens; use longer sequences or shorter prompts"),
        ({"validation": "100"}, "--validation 100 "),
        ({"validation": "a.csv"}, "everything in a.csv is also in the validation set; pass other data to --validation"),
    ],
)
def test_a_setting_that_cannot_be_used(settings: dict[str, Any], sentence: str) -> None:
    assert refusal(write("a.csv", CSV), **settings).startswith(sentence)


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (pair("q", None), "the column completion is empty"),
        (pair(float("nan"), "a"), "the column prompt is empty"),
        (pair("q", "a\0"), "the text contains NUL or invalid characters"),
        (pair("q", "\ud83d"), "the text contains NUL or invalid characters"),
        (pair("q" * 50, "a"), "the prompt alone is longer than 16 tokens; --seq-len 54 avoids that"),
        ({"prompt": "q"}, "it lacks the columns of an example"),
        ({"messages": "hello"}, "the chat is not a list of messages with role and content"),
        (chat("q"), "the conversation has no assistant turn"),
        (chat("q", None), "a message is empty"),
        (pair(["q"], "a"), "the column prompt holds a list, not a string"),
        ([{"role": "Customer"}], "the role 'customer' is not system, user, assistant or tool"),
    ],
)
def test_a_bad_row_is_dropped_with_its_reason(row: Any, reason: str) -> None:
    prepared = run(write("a.jsonl", jsonl([row, *ROWS])), seq_len=16)
    assert documents(prepared) == expected(PAIRS)
    assert prepared.report.rows == 4
    assert prepared.report.sentences()[-1] == f"Dropped row 1 of a.jsonl: {reason}."


def test_null_cells_of_tables() -> None:
    for name in write("a.csv", CSV + "q,\nq,\n"), write("a.parquet", parquet(ROWS + [pair("q", None)] * 2)):
        assert report_text(run(name)).endswith(f"Dropped row 4 of {name} and 1 more: the column completion is empty.")


def test_shards_in_a_folder_or_by_pattern() -> None:
    for i, row in enumerate(ROWS):
        write(f"d/deep/part-{i}.parquet", parquet([row]))
    write("d/.git/config", "hidden")
    write("d/README.md", "About the data")
    write("d/cat.jpg", JPEG)
    prepared = run("d")
    assert documents(prepared) == documents(run("d/deep/part-*")) == expected(PAIRS)
    assert report_text(prepared).startswith("Read 3 rows from 3 files.")
    assert "Left out: d/README.md only describes the data" in report_text(prepared)
    assert "Left out: d/cat.jpg" in report_text(prepared)
    write("d/deep/part-3.parquet", "PAR1")
    assert refusal("d").startswith("d/deep/part-3.parquet is not a complete Parquet or Arrow file")


def test_a_mistyped_path_is_not_taken_to_the_hub() -> None:
    write("data/chat.csv", CSV)
    Path("new").mkdir()
    assert refusal("data/chat") == "there is no file or folder data/chat; did you mean data/chat.csv?"
    assert refusal("dta") == "there is no file or folder dta; did you mean data?"
    assert refusal("dta/chat.csv") == "there is no file or folder dta/chat.csv; check the path"
    assert refusal("new") == "the folder new has no files; put your texts or examples in it"
    assert "empty" in refusal("")


def test_the_hub_loader_on_local_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import datasets

    load = datasets.load_dataset_builder
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(
        datasets,
        "load_dataset_builder",
        lambda name, *a, **k: load(f"{Path.cwd()}/hub/{name}", *a, cache_dir=str(tmp_path / "cache"), **k),
    )
    write("hub/ann/pairs/train.jsonl", jsonl(ROWS))
    write("hub/ann/pairs/test.jsonl", jsonl([pair("other", "split")]))
    write("hub/ann/code/code.py", "open('ran', 'w')")
    for name in "ann/pairs", "ann/pairs:default":
        corpus = run(name, validation=name).corpus
        assert sorted(unpack(corpus.train)) == expected(PAIRS)
        assert unpack(corpus.validation) == expected([("other", "split")])
    write("private.jsonl", jsonl(ROWS))
    for path in (Path("private.jsonl").resolve(), "../../../private.jsonl"):
        write("hub/ann/thief/README.md", f"---\nconfigs:\n- config_name: default\n  data_files: {path}\n---\n")
        assert "private.jsonl" in refusal("ann/thief")
    for name in "ann/gone", "ann/code", "ann/pairs:gone":
        assert refusal(name).startswith(f"there is no file or folder {name},")
    assert not Path("ran").exists()


def test_texts_and_code_are_learned_whole() -> None:
    write("d/a.py", "if a:\r\n    b()\r\n")
    write("d/b.jsonl", '{"text": "Dear Ann"}')
    prepared = run("d")
    assert documents(prepared) == [(f"{t}<|end|>", f"{t[1:]}<|end|>") for t in ("Dear Ann", "if a:\n    b()\n")]
    assert report_text(prepared).startswith("Read 2 rows from 2 files.")
    assert not prepared.chat


@pytest.mark.slow
@pytest.mark.parametrize(("name", "head", "gap"), [("a.txt", "", " "), ("a.csv", "text\n", "-")])
def test_one_huge_line_loses_no_token(name: str, head: str, gap: str) -> None:
    text = gap.join(map(str, range(25_000)))
    prepared = run(write(name, head + text))
    pieces = [learned.removesuffix("<|end|>") for _, learned in documents(prepared)]
    assert "".join(sorted(pieces, key=text.index)) == text[1:]
    assert report_text(prepared).startswith("Read 1 row from 1 file. The training set has 131,")
    assert prepared.corpus.seq_len == 256
    assert all(sample.prompt + sample.answer in text for sample in prepared.samples)


@pytest.mark.parametrize("ppm", [1, 999_999])
def test_one_short_text_fills_both_parts(ppm: int) -> None:
    report = run(write("a.txt", "Hello world."), seq_len=64, validation=ppm / 1e6).report
    assert (report.tokens, report.validation_tokens) == ((8, 4) if ppm == 1 else (1, 11))


def test_a_text_begins_with_the_start_token_of_the_model() -> None:
    tokenizer = byte_tokenizer()
    tokenizer.bos_token = "<|system|>"
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(
        "<|system|> $A", special_tokens=[("<|system|>", 257)]
    )
    prepared = run(write("a.csv", "text\nabcd\nefgh"), tokenizer)
    assert documents(prepared)[0] == ("<|system|>abcd<|end|>", "abcd<|end|>")
    assert prepared.samples[0].prompt_tokens == prompt_tokens(tokenizer, prepared.samples[0].prompt, chat=False)
    assert documents(run(write("b.csv", CSV), tokenizer)) == expected(PAIRS)


def test_one_huge_example_is_cut_and_does_not_set_the_length() -> None:
    prepared = run(write("a.jsonl", jsonl([*ROWS, pair("z", "a" * 5000)])))
    assert report_text(prepared).endswith("In 1 row, the example is truncated to 16 tokens.")
    assert documents(prepared)[-1][1] == "a" * 13
    assert run("a.jsonl", max_seq_len=12).corpus.seq_len == 12


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "seq_len"), [(20, 152), (300, 408)])
def test_an_outlier_stays_whole_if_the_data_still_fills_many_sequences(rows: int, seq_len: int) -> None:
    prepared = run(write("a.jsonl", jsonl([*(pair(row, "a" * 140) for row in range(rows)), pair("z", "a" * 400)])))
    assert prepared.corpus.seq_len == seq_len
    assert report_text(prepared).endswith("--seq-len 404 avoids that.") == (seq_len < 404)


@pytest.mark.slow
def test_examples_are_packed_whole_and_tightly() -> None:
    pairs = [(i, "a" * (1 + i % 30)) for i in range(200)]
    prepared = run(write("a.jsonl", jsonl(pair(q, a) for q, a in pairs)), seq_len=64)
    assert documents(prepared) == expected(pairs)
    assert prepared.report.tokens > 0.9 * prepared.corpus.train.tokens.numel()
    assert run("a.jsonl", seq_len=64).corpus.digest == prepared.corpus.digest
    assert run("a.jsonl", seq_len=64, seed=1).samples != prepared.samples


def test_copies_are_never_in_both_parts() -> None:
    corpus = run(write("a.jsonl", jsonl(ROWS * 10)), validation=0.3).corpus
    assert len(corpus.train) == 20
    assert len(corpus.validation) == 10
    assert set(unpack(corpus.train)).isdisjoint(unpack(corpus.validation))
    prepared = run("a.jsonl", validation=write("b.jsonl", jsonl(ROWS[:1])))
    assert set(unpack(prepared.corpus.train)) == set(expected(PAIRS[1:]))
    assert report_text(prepared).endswith("Dropped row 1 of a.jsonl and 9 more: also in the validation set.")


def template(turn: str) -> str:
    return "{% for m in messages %}{{ m.role[0] }}:" + turn + "{% endfor %}{{ 'a:' if add_generation_prompt }}"


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        (template("{{ m.content }}<|end|>\n"), [("u:1$\na:2$\nu:3$\na:4$", "2$4$")]),
        (None, [("User: 1\nAssistant: 2$User: 3\nAssistant: 4$", " 2$ 4$")]),
        (template("{{ m.content }} "), [("u:1 a:2$", "2$"), ("u:1 a:2 u:3 a:4$", "4$")]),
        (
            template("{{ m.content }}{{ '!' if loop.last and m.role != 'user' }}<|end|>"),
            [("u:1$a:2!$", "2!$"), ("u:1$a:2$u:3$a:4!$", "4!$")],
        ),
        (
            "{{ strftime_now('%d %b %Y') }} " + template("{{ m.content }}<|end|>"),
            [("01 Jan 2025 u:1$a:2$u:3$a:4$", "2$4$")],
        ),
    ],
    ids=["usual", "no template", "no end of turn", "rewrites earlier answers", "writes the date"],
)
def test_only_answers_and_their_end_have_a_loss(text: str | None, wanted: list[tuple[str, str]]) -> None:
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = text
    validation = write("b.jsonl", jsonl([{"messages": chat(*"wxyz")}]))
    prepared = run(write("a.jsonl", jsonl([{"messages": chat(*"12345")}])), tokenizer, validation=validation)
    assert {tuple(t.replace("<|end|>", "$") for t in texts) for texts in unpack(prepared.corpus.train)} == set(wanted)
    assert prepared.samples[0].prompt_tokens == prompt_tokens(tokenizer, "w", prepared.chat)
    assert prepared.samples[0].answer.rstrip("!") == "x"


def test_a_template_that_refuses_is_quoted() -> None:
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = "{{ raise_exception('Roles must alternate') }}"
    assert "(Roles must alternate)" in refusal(write("a.csv", CSV), tokenizer=tokenizer)
    tokenizer.chat_template = "{{ 1 / 0 }}"
    assert "(division by zero)" in refusal(write("a.csv", CSV), tokenizer=tokenizer)


def test_system_and_input_columns() -> None:
    prepared = run(write("a.csv", "system,instruction,input,output\ns,q,1,a\ns,q,2,b"))
    assert documents(prepared)[0] == ("<|system|>s<|end|><|user|>q\n\n1<|end|><|assistant|>a<|end|>", "a<|end|>")


def test_the_byte_tokenizer_can_be_saved() -> None:
    TOKENIZER.save_pretrained("saved")
    assert documents(run(write("a.csv", CSV), AutoTokenizer.from_pretrained("saved"))) == expected(PAIRS)


@pytest.mark.slow
def test_the_demo_holds_out_new_phrasings() -> None:
    folder = Path(__file__).parents[4] / "examples" / "commands"
    files = [str(folder / "train.jsonl"), str(folder / "validation.jsonl")]
    parts = [run(train, validation=validation) for train, validation in (files, files[::-1])]
    assert [len(part.samples) for part in parts] == [40, 160]
    phrasings = set()
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = parts[0].saved_template
    for sample in parts[0].samples + parts[1].samples:
        assert sample.prompt_tokens == prompt_tokens(tokenizer, sample.prompt, parts[0].chat)
        words, arguments = re.findall(r"\w+", sample.prompt.lower()), sample.answer.split()[3:]
        assert set(arguments) <= set(words)
        phrasings.add(tuple(word for word in words if word not in arguments))
    assert len(phrasings) == 200
