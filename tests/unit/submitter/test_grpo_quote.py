"""The quote of a GRPO job: its data, what it refuses before the payment, and its time."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.submitter import Options, Quote
from sentinel_market.submitter.quoting.quote import make_quote
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.tokenization.encoder import prompt_tokens
from sentinel_market.train.planning.data import rebuild_data
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.utils.errors import UserError
from testbed.models import write_model
from tests.unit.submitter.support import NETWORK, continue_from, sparse_model, summary_text, write_rows

pytestmark = pytest.mark.slow

ROWS = [{"question": f"{number}+1=?", "answer": f"Add 1.\n#### {number + 1}"} for number in range(40)]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = write_model(tmp_path_factory.mktemp("base"))
    byte_tokenizer().save_pretrained(folder)
    return folder


def quote(base: Path, data: Any = ROWS, **options: Any) -> Quote:
    defaults = {"objective": "grpo", "rewards": ["number"], "max_tokens": 8}
    return make_quote(prepare_run(str(base), data, Options(**defaults | options)), NETWORK)


def test_the_quote_shows_a_tenth_of_the_rate_of_sft(base: Path) -> None:
    assert "learning rate is 0.0003," in summary_text(quote(base))


def test_the_data_has_each_prompt_with_its_reference_answer(base: Path) -> None:
    quoted = quote(base, epochs=2, group_size=4)
    corpus, tokenizer = quoted.read_corpus(), byte_tokenizer()
    found = {
        tuple(part.prompt(row)): RewardRow.from_bytes(part.reward_rows[row]).references[0]
        for part in (corpus.train, corpus.validation)
        for row in range(len(part))
        if part.reward_rows
    }
    assert found == {tuple(prompt_tokens(tokenizer, row["question"], chat=True)): row["answer"] for row in ROWS}
    training = quoted.spec.training
    assert training.sampling is not None
    assert training.sampling.stop_tokens[-1] == tokenizer.eos_token_id
    assert training.batch_size == 16
    assert training.steps == -(-2 * len(corpus.train) // 4)
    assert "loss is computed on" not in summary_text(quoted)


@pytest.mark.parametrize(
    ("row", "options", "reference"),
    [
        ({"prompt": [{"role": "user", "content": "Q"}], "solution": 7}, {}, "7"),
        ({"messages": [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "7"}]}, {}, "7"),
        ({"task": "Q", "gold": "7", "answer": "8"}, {"map": "prompt=task,completion=gold"}, "7"),
        ({"task": "Q"}, {"map": "prompt=task", "rewards": ["format end=."]}, ""),
        ({"messages": [{"role": "user", "content": "Q"}]}, {"rewards": ["length"]}, ""),
    ],
)
def test_formats(base: Path, row: dict[str, Any], options: dict[str, Any], reference: str) -> None:
    quoted = quote(base, [row], validation=0, **options)
    train = quoted.read_corpus().train
    assert train.reward_rows is not None
    assert train.prompt(0) == prompt_tokens(byte_tokenizer(), "Q", chat=True)
    assert "".join(RewardRow.from_bytes(train.reward_rows[0]).references) == reference


def test_a_row_that_cannot_earn_a_reward_is_dropped(base: Path) -> None:
    quoted = quote(base, [*ROWS, {"question": "Half?", "answer": "1 of 2"}])
    assert quoted.report is not None
    ((location,),) = quoted.report.dropped.values()
    assert "row 41" in location


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"rewards": []}, "--reward"),
        ({"objective": "sft"}, "--objective grpo"),
        ({"rewards": ["regex"]}, "'regex'"),
        ({"group_size": 1}, "group_size"),
        ({"batch_size": 12}, "12"),
        ({"stages": 2}, "--stages 1"),
        ({"max_tokens": 4000}, "--max-tokens"),
        ({"rewards": ["exact"]}, "--max-tokens"),
        ({"rewards": ["length"], "max_tokens": 1}, "--max-tokens"),
        ({"rewards": ["format start=<|user|>"]}, "<|user|>"),
        ({"rewards": ["format start=<think> end=</think>"], "max_tokens": 32}, "final answer"),
        ({"data": [{"prompt": "Q", "answer": "seven"}]}, "'seven'"),
        ({"data": [{"prompt": "Q"}]}, "--completion"),
        ({"data": [{"text": "Q"}]}, "--prompt"),
    ],
)
def test_what_cannot_learn_is_refused(base: Path, options: dict[str, Any], named: str) -> None:
    with pytest.raises(UserError) as raised:
        quote(base, **options)
    assert named in str(raised.value)


def test_price_and_timeout_count_the_longest_completion(tmp_path: Path) -> None:
    large = sparse_model(tmp_path, hidden_size=1024, intermediate_size=4096, max_position_embeddings=1024)
    short, long = (quote(large, max_tokens=count, steps=10, microbatch_size=1) for count in (200, 800))
    assert long.terms.price > 3 * short.terms.price
    assert long.spec.rounds.step_seconds > 3 * short.spec.rounds.step_seconds
    workload = long.workload
    assert workload.compute_seconds(32) > (workload.num_passes + 1) * workload.pass_seconds(32, workload.worker)


def test_short_prompts_do_not_hide_the_cost_of_sampling_beside_a_long_one(base: Path) -> None:
    workload = quote(base).workload
    machine = workload.worker
    assert replace(workload, mean_length=1).sampling_seconds(4, 32, machine) == workload.sampling_seconds(
        4, 32, machine
    )


def test_a_continued_job_keeps_its_rewards(base: Path, tmp_path: Path) -> None:
    first = quote(base, write_rows(tmp_path / "sums.jsonl", ROWS), group_size=4, temperature=0.7)
    assert rebuild_data(first.spec, first.source).to_bytes() == first.data
    second = continue_from(first, metrics=["number"])
    assert second.spec.training.sampling == first.spec.training.sampling
    assert second.samples == first.samples
    for name, value in (("max_tokens", 9), ("temperature", 1)):
        with pytest.raises(UserError, match=f"{name} cannot become"):
            continue_from(first, **{name: value})
    assert continue_from(first, rewards=["number weight=2"]).spec.training.sampling.rewards[0].weight == 2
    with pytest.raises(UserError, match="--adapter"):
        continue_from(first, rewards=["exact"])


def test_the_options_of_the_loss_reach_the_job_file_and_a_continued_job(base: Path, tmp_path: Path) -> None:
    options = {"loss_type": "dr_grpo", "scale_rewards": "none", "mask_truncated_completions": True}
    first = quote(base, write_rows(tmp_path / "sums.jsonl", ROWS), **options)
    for spec in (first.spec, continue_from(first).spec):
        training = type(spec).from_bytes(spec.to_bytes()).training
        assert {name: getattr(training, name) for name in options} == options
    assert continue_from(first, loss_type="dapo").spec.training.loss_type == "dapo"


def sentencepiece_tokenizer(decoder: Any) -> PreTrainedTokenizerFast:
    pieces = [*(f"<0x{byte:02X}>" for byte in range(256)), "▁", "é", "a", "▁a"]
    model = models.BPE({piece: index for index, piece in enumerate(pieces)}, [("▁", "a")], byte_fallback=True)
    tokenizer = Tokenizer(model)
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoder
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>")  # type: ignore[no-untyped-call]


def test_the_vocabulary_decodes_like_the_tokenizer() -> None:
    decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    for tokenizer in (byte_tokenizer(), sentencepiece_tokenizer(decoder)):
        tokenizer.add_tokens(["<think>"])
        text = "a é\t\U0001f600\u00ad<think>"
        vocabulary = make_vocabulary(tokenizer, 300)
        assert vocabulary.decode([*tokenizer.encode(text), tokenizer.eos_token_id, 299]).strip() == text


def write_reward(folder: Path, body: str, name: str = "rewards.py") -> str:
    (folder / name).write_text(f"def f(completions, answer, **kwargs):\n    {body}\n")
    return f"{folder / name}:f"


LENGTHS = "return [len(text) for text in completions]"


def test_a_given_wave_size_is_shown_and_inherited(base: Path) -> None:
    first = quote(base, wave_size=5)
    assert "waves of up to 5" in summary_text(first)
    assert continue_from(first).spec.training.sampling.wave_size == 5
    assert continue_from(first, wave_size=7).spec.training.sampling.wave_size == 7
