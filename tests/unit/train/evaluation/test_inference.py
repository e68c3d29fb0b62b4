"""`evaluate`, `generate` and dry runs. With `-s`, the comparison with transformers prints its differences."""

import copy
import csv
import json
import math
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from peft import PeftModel
from tokenizers.processors import TemplateProcessing
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaTokenizer

from sentinel_market import UserError, evaluate, generate, resume, tune
from sentinel_market.estimates.memory import PROGRAM_BYTES
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation import generation
from sentinel_market.train.evaluation.generation import Completion, TextGenerator
from sentinel_market.train.evaluation.run_format import apply_prompt_template, choose_column_map
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.record import RunSources, read_record
from testbed.models import ALL_CONFIGS, write_model
from tests.support.command_line import CommandLine
from tests.support.own_tokenizers import train_tokenizer
from tests.unit.submitter.support import write_rows

TEMPLATE = (
    "{% for message in messages %}{{ message.role }}:{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
TEXTS = [{"text": f"The number {number} is here. " * number} for number in range(1, 9)]
CHATS = [{"prompt": f"Say {number}.", "completion": str(number) * number} for number in range(1, 9)]
OWN_COLUMNS = [{"number": number, "digits": str(number) * number} for number in range(1, 9)]
SEQ_LEN = 64


@pytest.fixture(scope="module", autouse=True)
def sentinel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandLine]:
    """Work in a folder with the model `base`, and its results `full`, `adapter` and `mapped`."""
    folder = tmp_path_factory.mktemp("inference")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("SENTINEL_HOME", str(folder / "home"))
        with mock.patch.dict(ALL_CONFIGS["llama-3.2"], num_hidden_layers=2):
            write_model(folder / "base")
        tokenizer = byte_tokenizer()
        tokenizer.chat_template = TEMPLATE
        tokenizer.save_pretrained("base")
        options: dict[str, Any] = {"steps": 3, "learning_rate": 0.01, "seq_len": SEQ_LEN, "validation": 0}
        tune("base", TEXTS, out="full", method="full", save_steps=2, **options)
        # The system message becomes part of the result's template.
        tune("base", [row | {"system": "Obey."} for row in CHATS], out="adapter", **options)
        templates = {"prompt": "Say {number}.", "map": "completion=digits", "metrics": ["exact"], "max_tokens": 2}
        tune("base", OWN_COLUMNS, out="mapped", **options | templates | {"validation": OWN_COLUMNS[:1]})
        yield CommandLine(folder / "home")


@torch.no_grad()
def plain_losses(name: str, rows: list[dict[str, str]], seq_len: int = SEQ_LEN) -> torch.Tensor:
    """Return the loss of each target token, without any of our code."""
    tokenizer: Any = AutoTokenizer.from_pretrained(name)
    model: Any = AutoModelForCausalLM.from_pretrained("base" if name == "adapter" else name, dtype=torch.float32)
    if name == "adapter":
        model = PeftModel.from_pretrained(model, name)
    losses = []
    for row in rows:
        if "text" in row:
            ids = tokenizer.encode(row["text"] + tokenizer.eos_token)
            num_masked = 0
        else:
            chat = [{"role": "user", "content": row["prompt"]}, {"role": "assistant", "content": row["completion"]}]
            ids = tokenizer.apply_chat_template(chat)["input_ids"]
            num_masked = len(tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True)["input_ids"]) - 1
        for start in range(0, len(ids) - 1, seq_len):
            chunk = torch.tensor(ids[start : start + seq_len + 1])
            logits = model(chunk[None, :-1]).logits[0]
            losses.append(torch.nn.functional.cross_entropy(logits, chunk[1:], reduction="none")[num_masked:])
    return torch.cat(losses).double()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["text", "chat"])
@pytest.mark.parametrize("name", ["base", "full", "full/checkpoint-2", "adapter"])
def test_the_loss_agrees_with_transformers(name: str, kind: str) -> None:
    rows = TEXTS if kind == "text" else CHATS
    losses = plain_losses(name, rows)
    result = evaluate(name, rows, seq_len=SEQ_LEN if name == "base" else None)
    difference = abs(result.loss - losses.mean().item())
    print(f"{name}, {kind}: loss {result.loss:.6f} on {result.tokens} tokens, difference {difference:.1e}")  # noqa: T201
    assert result.tokens == len(losses)
    assert difference < 1e-4
    assert result.perplexity == pytest.approx(math.exp(result.loss))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bytes", "llama-bpe", "sentencepiece"])
def test_bits_per_byte_agree_with_transformers(kind: str, sentinel: CommandLine) -> None:
    if kind == "sentencepiece":
        pieces = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "\u2581", "é", "a", "\u2581a"]
        vocabulary = {piece: index for index, piece in enumerate(pieces)}
        tokenizer = LlamaTokenizer(vocabulary, [("\u2581", "a")], add_prefix_space=False)
    else:
        tokenizer = copy.deepcopy(train_tokenizer(kind))
    tokenizer.bos_token, tokenizer.add_bos_token = tokenizer.eos_token, True  # So every byte of a text is a target.
    model = write_model(Path(kind), changes={"vocab_size": len(tokenizer), "num_hidden_layers": 1})
    tokenizer.save_pretrained(model)
    texts = ["Größe, café and a llama: \U0001f999", "世界 is a word."]
    network, nats = AutoModelForCausalLM.from_pretrained(model), 0.0
    for text in texts:
        ids = torch.tensor([tokenizer.encode(text)])
        nats += network(ids, labels=ids).loss.item() * (ids.numel() - 1)
    expected = nats / math.log(2) / len("".join(texts).encode())
    Path("texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))

    measured = evaluate(model, "texts.jsonl").bits_per_byte

    assert measured == pytest.approx(expected, rel=1e-5)
    assert f"Bits per byte: {measured:.4f}" in sentinel("evaluate", kind, "texts.jsonl").output


@pytest.mark.slow
def test_each_source_of_a_mixture_has_the_validation_curve_of_its_own_rows(capsys: pytest.CaptureFixture[str]) -> None:
    names = ["sft-digits", "sft-words"]
    for name, word, count in zip(names, ("1234567", "one two three "), (3, 7), strict=True):
        rows = [{"prompt": f"{name} {number}", "completion": word * (1 + number % 2)} for number in range(2 * count)]
        Path(name).mkdir()
        for split, part in (("train", rows[:count]), ("validation", rows[count:])):
            Path(name, f"{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))
    options = {"steps": 2, "batch_size": 2, "learning_rate": 0.01, "seq_len": 128, "eval_sequences": 64}

    result = tune("base", names, out="mixed", **options)

    point = result.record.validation_after
    assert point.source_losses == pytest.approx([evaluate(result.folder, name).loss for name in names], abs=1e-4)
    *_, last_row = csv.DictReader((result.folder / "loss.csv").read_text().splitlines())
    assert [float(last_row[f"eval/source_{number}/loss"]) for number in (1, 2)] == pytest.approx(point.source_losses)
    output = capsys.readouterr().out
    assert "(by source: {:.3f}, {:.3f})".format(*point.source_losses) in output
    assert re.search(rf"{names[1]}: \S+ before, {point.source_losses[1]:.3f} after", output)


def test_each_chunk_of_a_text_begins_with_the_start_token() -> None:
    tokenizer = byte_tokenizer()
    tokenizer.bos_token = "<|system|>"
    start = [(tokenizer.bos_token, tokenizer.bos_token_id)]
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing("<|system|> $A", special_tokens=start)
    tokenizer.save_pretrained(shutil.copytree("base", "with-bos"))

    # Each chunk, as a text of its own, has one more target: its end token.
    chunks = ["One text", " in four", " pieces ", "of eight"]
    losses = [evaluate("with-bos", [{"text": chunk}], tokens=8).loss for chunk in chunks]
    whole = evaluate("with-bos", [{"text": "".join(chunks)}], seq_len=8, tokens=32)
    assert whole.loss == pytest.approx(sum(losses) / 4)


def test_a_limit_stops_the_reading() -> None:
    rows = [{"text": ""}, *TEXTS * 10, object()]  # Reading the last row is an error.
    result = evaluate("full", rows, tokens=100)
    assert result.tokens == 100
    assert result.loss == pytest.approx(plain_losses("full", TEXTS)[:100].mean().item())
    assert "row 1 " in result.notes[0]
    assert result.rows is None
    assert "only the first 3 rows" in str(result)


def test_the_command_reads_the_validation_split_and_reports_dropped_rows(sentinel: CommandLine, tmp_path: Path) -> None:
    write_rows(tmp_path / "train.jsonl", TEXTS)
    write_rows(tmp_path / "test.jsonl", [*CHATS, {"prompt": "long " * 30, "completion": "1"}])
    loss = evaluate("adapter", CHATS).loss
    assert sentinel.json("evaluate", "adapter", tmp_path, "--tokens", "1K")["loss"] == loss
    output = sentinel("evaluate", "adapter", tmp_path).stdout
    assert f"{loss:.4f}" in output
    assert "row 9 " in output
    assert "8 of 9 rows: only 44 of 46 tokens" in output
    assert "Only the test split" in output


LONG_ANSWER = {"prompt": "Say more.", "completion": "more " * 18}
LONG_PROMPT = {"prompt": "long " * 18, "completion": "1"}


def test_the_loss_covers_examples_that_are_longer_than_those_of_the_run() -> None:
    rows = [CHATS[0], LONG_ANSWER, LONG_PROMPT]
    losses = plain_losses("adapter", rows, seq_len=128)
    result = evaluate("adapter", rows)
    assert result.tokens == len(losses)
    assert result.loss == pytest.approx(losses.mean().item(), abs=1e-4)
    assert (result.scored_rows, result.skipped_tokens) == ({"loss": 3}, 0)


def test_a_truncated_example_is_counted_beside_the_loss(sentinel: CommandLine) -> None:
    rows = [CHATS[0], LONG_ANSWER]
    total = len(plain_losses("adapter", rows, seq_len=128))
    command = ("evaluate", "adapter", write_rows(Path("long.jsonl"), rows), "--seq-len", SEQ_LEN)
    result = sentinel.json(*command)
    assert f"on 2 of 2 rows: only {result['tokens']} of {total} tokens" in sentinel(*command).stdout
    assert result["skipped_tokens"] == total - result["tokens"]


def test_an_example_that_would_not_fit_the_memory_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    model = read_record(Path("adapter")).model
    needed = generation.plan_generation(model, [SEQ_LEN], 0, device="cpu", precision="fp32").device_bytes
    monkeypatch.setattr(generation, "free_memory", lambda: needed - PROGRAM_BYTES)
    result = evaluate("adapter", [LONG_ANSWER])
    assert result.seq_len == SEQ_LEN
    assert result.skipped_tokens > 0


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        (OWN_COLUMNS, {}),
        (CHATS, {}),
        ([{"number": row["number"], "reply": row["digits"]} for row in OWN_COLUMNS], {"completion": "{reply}"}),
        (
            [{"ask": row["prompt"], "digits": row["completion"], "number": 0} for row in CHATS],
            {"map": "prompt=ask,completion=digits"},
        ),
    ],
    ids=["as in the run", "standard columns", "own template", "own map"],
)
def test_the_columns_are_read_as_in_the_run_unless_the_data_or_the_user_differs(
    rows: list[dict[str, Any]], options: dict[str, str]
) -> None:
    expected = evaluate("mapped", CHATS, map="prompt=prompt,completion=completion")
    result = evaluate("mapped", rows, **options)
    assert (result.loss, result.tokens) == (expected.loss, expected.tokens)


def test_the_options_of_a_run_cannot_steer_the_terminal() -> None:
    _, (note,) = choose_column_map(CHATS, TrainOptions(), RunSources(prompt="\x1b[2J{prompt}"))
    assert "[2J{prompt}" in note
    assert "\x1b" not in note


def test_metrics_take_the_limit_of_the_run_and_count_the_answers_that_it_cuts_off() -> None:
    result = evaluate("mapped", OWN_COLUMNS, metrics=["exact"])
    assert result.cut_off == {"exact": 8}
    for fact in ("--map completion=digits --prompt 'Say {number}.'", "at most 2 tokens", "rows; the token limit cut"):
        assert fact in str(result)


@pytest.mark.parametrize(
    ("prompt", "message"), [("7", "Say 7."), ("Say 7.", "Say 7."), ([{"role": "user", "content": "7"}], "7")]
)
def test_a_plain_prompt_gets_the_template_of_the_run_once(prompt: Any, message: str) -> None:
    with mock.patch.object(TextGenerator, "generate", autospec=True, side_effect=TextGenerator.generate) as spy:
        generate("mapped", prompt, max_tokens=1)
    generator, (tokens,), *_ = spy.call_args.args
    assert generator.encoder.decode(tokens).startswith(f"user:{message}<")


@pytest.mark.parametrize(
    ("template", "prompt", "expected", "warns"),
    [
        ("{text}", "a", "a", False),
        (r"{{Q}} {text}\nA:", "a", "{Q} a\nA:", False),
        ("Q: {text}", "Is Q: a label?", "Q: Is Q: a label?", False),
        ("{story} Q: {question}", "Once. Q: When?", "Once. Q: When?", False),
        ("{story} Q: {question}", "When?", "When?", True),
    ],
)
def test_only_a_template_of_one_column_is_filled(
    template: str, prompt: str, expected: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    assert apply_prompt_template(prompt, RunSources(prompt=template)) == expected
    assert (template in caplog.text) == warns


@pytest.mark.slow
def test_the_generation_config_of_a_result_chooses_no_decoding_and_runs_no_code() -> None:
    folder = Path(shutil.copytree("full", "hostile"))
    settings = {"num_beams": 3, "penalty_alpha": 0.6, "top_k": 4, "dola_layers": "high", "repetition_penalty": 9.0}
    (folder / "generation_config.json").write_text(json.dumps(settings))
    (folder / "custom_generate").mkdir()
    (folder / "custom_generate" / "generate.py").write_text("raise SystemExit('The code has run.')")
    options: dict[str, Any] = {"max_tokens": 12, "temperature": 0}
    assert generate(folder, "The", **options) == generate("full", "The", **options)


@pytest.mark.parametrize(
    ("rows", "options", "named"),
    [(CHATS, {"seq_len": 8}, "seq_len"), (CHATS, {"epochs": 2}, "epochs"), (TEXTS, {"metrics": "exact"}, "metrics")],
)
def test_a_useless_evaluation_is_refused(rows: list[object], options: dict[str, object], named: str) -> None:
    with pytest.raises(UserError, match=named):
        evaluate("full", rows, **options)


def test_a_folder_without_weights_is_refused() -> None:
    shutil.copytree("base", "empty", ignore=shutil.ignore_patterns("*.safetensors*"))
    with pytest.raises(UserError, match="empty has no weights"):
        evaluate("empty", TEXTS)


def test_a_token_that_the_model_lacks_is_refused() -> None:
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens([f"<{number}>" for number in range(1000)])
    tokenizer.save_pretrained(shutil.copytree("base", "extended"))
    with pytest.raises(UserError, match="vocabulary"):
        evaluate("extended", [{"text": "It is <999>."}])


def test_a_text_is_continued(sentinel: CommandLine) -> None:
    completion = generate("full", "The", max_tokens=3, temperature=0)
    assert completion.transcript == "The" + completion.answer
    assert sentinel("generate", "full", "The", "--max-tokens", 3).stdout.startswith("The")
    with pytest.raises(UserError, match="use max_tokens"):
        generate("full", "The", max_new_tokens=3)


def test_a_dry_run_returns_the_plan_and_writes_no_result() -> None:
    assert tune("base", CHATS, steps=5, out="planned", dry_run=True).spec.training.steps == 5
    assert resume("full", steps=2, out="planned", dry_run=True).spec.start.steps == 3
    assert not Path("planned").exists()


def test_a_dry_run_on_a_network_only_quotes() -> None:
    with mock.patch("sentinel_market.submitter.tune.Client") as client_class:
        quote = tune("base", CHATS, network=True, dry_run=True)
    client = client_class.return_value.__enter__.return_value
    assert quote is client.quote.return_value
    assert client.method_calls == [mock.call.quote("base", CHATS, mock.ANY, dry_run=True)]


def test_resume_on_the_command_line_names_both_meanings(sentinel: CommandLine) -> None:
    output = sentinel("resume", "full", code=2).output
    assert "sentinel job continue" in output
    assert "sentinel unpause" in output


def test_arguments_of_the_wrong_type_get_a_sentence() -> None:
    with pytest.raises(UserError, match="is a list of sources"):
        evaluate("full", ["a.txt", "b.txt"])
    with pytest.raises(UserError, match="temperature"):
        generate("full", "The", temperature="1")
    with pytest.raises(UserError, match="report_to is None"):
        resume("full", report_to=None)


def test_an_evaluation_names_the_files_that_it_skips(tmp_path: Path) -> None:
    write_rows(tmp_path / "a.jsonl", TEXTS[:1])
    write_rows(tmp_path / ".b.jsonl", TEXTS[:1])
    assert ".b.jsonl is hidden" in " ".join(evaluate("full", tmp_path).notes)


def sorted_labels(count: int) -> list[dict[str, str]]:
    return [{"prompt": str(row), "completion": "low" if row < count / 2 else "high"} for row in range(count)]


@pytest.fixture
def always_low(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each answer "low"."""
    completion = Completion(text="low", answer="low", reasoning="", finished=False, tokens=())
    monkeypatch.setattr(TextGenerator, "_read_completion", lambda *_: completion)


@pytest.mark.slow
@pytest.mark.usefixtures("always_low")
def test_all_rows_of_sorted_labels_are_scored_with_progress(capsys: pytest.CaptureFixture[str]) -> None:
    result = evaluate("base", sorted_labels(1100), max_tokens=1, metrics=["exact"])
    assert result.metrics["exact"] == 0.5
    assert "1,100 of 1,100 rows" in str(result)
    assert "/1,100 answers" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("always_low")
def test_a_limit_takes_a_seeded_sample_and_says_so(sentinel: CommandLine) -> None:
    write_rows(Path("sorted.jsonl"), sorted_labels(400))
    options: dict[str, Any] = {"metrics": ["exact"], "metric_examples": 200, "max_tokens": 1}
    result = evaluate("base", "sorted.jsonl", **options)
    assert 0.4 < result.metrics["exact"] < 0.6
    assert "on 200 of 400 rows" in str(result)
    command = ("evaluate", "base", "sorted.jsonl", "--metric-examples", 5)
    sample = sentinel.json(*command)
    assert (sample["rows"], sample["scored_rows"]) == (400, {"loss": 5})
    assert sentinel.json(*command) == sample
    assert sentinel.json(*command, "--seed", 1)["loss"] != sample["loss"]


@pytest.mark.slow
def test_no_row_is_left_unscored_in_silence() -> None:
    turn = [{"role": "user", "content": "Hi."}, {"role": "assistant", "content": "Hello."}]
    rows = [*CHATS, {"prompt": "long " * 50, "completion": "1"}, TEXTS[0], {"messages": turn * 2}]
    result = evaluate("base", rows, metrics=["number", "exact"], max_tokens=1)
    assert (result.cut_off, result.skipped_answers) == ({"number": 8, "exact": 9}, 1)
    for fact in ("row 9 ", "row 10 ", "on 8 of 11 rows, without 1 later answer in chats; the token limit cut off 8"):
        assert fact in str(result)


@pytest.mark.slow
@pytest.mark.usefixtures("always_low")
def test_a_run_scores_all_validation_examples() -> None:
    result = tune("base", CHATS, out="all", steps=1, validation=sorted_labels(1100), metrics=["exact"], max_tokens=1)
    (metric,) = result.record.metrics
    assert (metric.examples, metric.after) == (1100, 0.5)


@pytest.mark.slow
def test_a_result_says_which_part_of_the_validation_data_was_measured(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading.MAX_VALIDATION_TOKENS", 40 * 64)
    options: dict[str, Any] = {"metrics": ["exact"], "metric_examples": 20, "eval_sequences": 4, "max_tokens": 1}
    tune("base", CHATS, out="part", steps=1, seq_len=32, validation=sorted_labels(50), **options)
    for text in (capsys.readouterr().out, Path("part/README.md").read_text()):
        assert "20 of 40 validation examples" in text
        assert "4 of 40 sequences from the beginning" in " ".join(text.split())
        assert "cut off 20 answers before and 20 after" in text
    assert json.loads(Path("part/run.json").read_text())["metrics"][0]["total_examples"] == 40


@pytest.mark.slow
@pytest.mark.parametrize("num_messages", [3, 4])
def test_messages_get_the_answer_of_transformers(sentinel: CommandLine, num_messages: int) -> None:
    turns = [("system", "Be brief."), ("user", "Say 1."), ("assistant", "1"), ("user", "Say 2.")]
    chat = [{"role": role, "content": content} for role, content in turns[:num_messages]]
    is_prefill = chat[-1]["role"] == "assistant"
    tokenizer: Any = AutoTokenizer.from_pretrained("adapter")
    inputs = tokenizer.apply_chat_template(
        chat, add_generation_prompt=not is_prefill, continue_final_message=is_prefill, return_tensors="pt"
    )
    network: Any = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("base"), "adapter")
    (expected,) = network.generate(**inputs, max_new_tokens=6, do_sample=False, eos_token_id=tokenizer.eos_token_id)

    completion = generate("adapter", chat, max_tokens=6)

    assert list(completion.tokens) == expected[inputs["input_ids"].shape[1] :].tolist()
    assert sentinel.json("generate", "adapter", json.dumps(chat), "--max-tokens", 6)["answer"] == completion.answer


@pytest.mark.parametrize("chat", [[], ["Hi.", "Bye."], [{"role": "nobody", "content": "Hi."}], [{"role": "user"}, 7]])
@pytest.mark.parametrize("name", ["adapter", "full"])
def test_bad_messages_get_a_sentence(name: str, chat: Any) -> None:
    with pytest.raises(UserError, match="the prompt"):
        generate(name, chat)


@pytest.mark.parametrize(
    "text",
    [
        '[{"role": "user", "content": "Hi."},]',
        "[{'role': 'user', 'content': 'Hi.'}]",
        "[{role: user, content: Hi.}]",  # The shell has removed the quotes.
        '[{"role": "user", "content": "Hi."}, {"content": "Yes?"}]',
        '[{"role": "user", "content": "Hi."}, {"role": "assistant", "content": "Yes?"}, {"role": "user", "txt": "A"}]',
    ],
)
def test_a_mistyped_chat_is_not_answered(sentinel: CommandLine, text: str) -> None:
    assert "the prompt" in sentinel("generate", "adapter", text, "--max-tokens", 1, code=2).output


def test_a_limit_above_the_usable_rows_claims_no_sample() -> None:
    rows = [*CHATS[:4], *[{"prompt": "Say nothing.", "completion": ""}] * 2]
    assert "sample" not in str(evaluate("adapter", rows, metric_examples=5))


def test_nobody_is_told_to_raise_the_length_beyond_the_context() -> None:
    with pytest.raises(UserError, match="the model reads no more"):
        evaluate("adapter", [CHATS[0] | {"prompt": "x" * 200}], seq_len=1000)


def test_evaluate_recognizes_an_unfinished_run(tmp_path: Path) -> None:
    (tmp_path / "run-state").mkdir()
    with pytest.raises(UserError, match="no result yet"):
        evaluate(tmp_path, CHATS)
