"""The budget, the schedule and the second stage of a run from scratch."""

import json
import math
import shutil
from contextlib import closing
from dataclasses import replace
from itertools import islice, pairwise, product
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import get_linear_schedule_with_warmup

import sentinel_market
from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.samples import choose_answered
from sentinel_market.train.loop import LocalRun
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.planning.continuation import EarlierRun, prepare_continuation
from sentinel_market.train.planning.data import rebuild_data
from sentinel_market.train.planning.local import LocalPlan, plan_locally
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.train.terminal import Terminal
from sentinel_market.train.tune import read_checkpoint
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import load_settings
from tests.support.checkpoints import read_checkpoints
from tests.support.command_line import CommandLine
from tests.support.variants import soak
from tests.unit.submitter.support import chat_rows, plan, quote, sparse_model, summary_text, write_rows
from tests.unit.train.data.support import marked_texts

pytestmark = pytest.mark.slow

RECIPE: dict[str, Any] = {"batch_size": 2, "learning_rate": 0.01, "warmup_steps": 2, "validation": 0}


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    shutil.copytree(tiny_model(), "base")
    configure(num_hidden_layers=1, max_position_embeddings=32)
    # With its end, each text fills a quarter of a sequence.
    write_rows(Path("a.jsonl"), [{"text": f"{number:08}"} for number in range(400)])
    Path("b.txt").write_text(" ".join(map(hex, range(100))))


def configure(**settings: Any) -> None:
    path = Path("base/config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))


def plan_first(**options: Any) -> LocalPlan:
    return plan("base", rows="a.jsonl", **RECIPE | {"seq_len": 32} | options)


def plan_after(first: LocalPlan, done: int, **changes: Any) -> LocalPlan:
    """Plan a continuation without training."""
    start = first.spec.checkpoint_after([done], "a" * 64)
    earlier = EarlierRun(spec=first.spec, source=first.source, data=first.data, start=start, blobs=())
    return plan_locally(prepare_continuation(earlier, changes))


def plan_from(folder: str, **changes: Any) -> LocalPlan:
    return plan_locally(prepare_continuation(read_checkpoint(folder, load_settings(), best=False), changes))


def rates(planned: LocalPlan) -> list[float]:
    config = training_config(planned.spec)
    return list(map(config.learning_rate_at, range(config.steps)))


def train(planned: LocalPlan, folder: str, *, updates: int = 100) -> Checkpoint:
    with closing(LocalRun(planned, Path(folder))) as run:
        list(islice(run.train(), updates + 1))
        record = run.write_result()
    return read_checkpoints(Path(folder), record.spec, record.checkpoint)[0]


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_budget_sets_the_steps_and_the_plan_shows_the_recipe(replicas: int) -> None:
    options = RECIPE | {"tokens": "1.95K", "seq_len": 32, "replicas": replicas, "schedule": "wsd"}
    for planned in (plan("base", rows="a.jsonl", **options), quote("base", rows="a.jsonl", **options)):
        assert planned.spec.training.steps == 30
        assert planned.spec.training.batch_size == 2
        for phrase in ("64 tokens in a step", "1,920 in all", "until step 2", "0.001 that begins after step 24"):
            assert phrase in summary_text(planned)


@pytest.mark.parametrize(("context", "seq_len"), [(512, 512), (131_072, 8192)])
def test_text_from_scratch_gets_one_epoch_of_full_sequences_at_the_configs_length(context: int, seq_len: int) -> None:
    configure(max_position_embeddings=context)
    spec = plan_first(seq_len=None, batch_size=1, warmup_steps=0).spec
    assert spec.model.seq_len == seq_len
    assert spec.training.steps == math.ceil(400 * 8 / seq_len)
    chats = plan("base", rows=chat_rows(30))
    assert chats.spec.model.seq_len < 128
    assert "(3.0 epochs)" in summary_text(chats)


def list_texts(planned: LocalPlan) -> set[str]:
    return set(marked_texts(planned.read_corpus().train, byte_tokenizer()))


@pytest.mark.parametrize(
    "changes", [{"tokens": 640}, {"steps": 10}, {"steps": 10, "data": "a.jsonl", "validation": 0}, {"seq_len": 64}]
)
def test_a_cool_down_on_the_same_source_reads_new_text(changes: dict[str, Any]) -> None:
    first = plan_first(tokens=640)
    second = plan_after(first, 10, **changes)

    assert len(list_texts(second)) == 80
    assert list_texts(second).isdisjoint(list_texts(first))
    assert (second.spec.start.sequences, second.warnings) == (0, ())
    assert rebuild_data(second.spec, second.source).to_bytes() == second.data


def test_a_continuation_says_when_it_repeats_data() -> None:
    first = plan_first(tokens=640)
    for within_budget in (plan_after(first, 4), plan_after(first, 4, steps=6)):
        assert (within_budget.data, within_budget.warnings) == (first.data, ())
    assert "for 0.40 epochs" in summary_text(plan_after(first, 4))
    assert "repeats data: 20 %" in summary_text(plan_after(first, 4, tokens=3200))
    Path("a.jsonl").unlink()
    assert "repeats data" in summary_text(plan_after(first, 4, tokens=640))
    assert not plan_after(first, 4, tokens=256, data="b.txt", validation=0).warnings


def test_a_budget_that_ends_within_the_data_is_not_called_an_epoch() -> None:
    assert "10 steps of 2 sequences." in summary_text(plan_first(tokens=640))
    assert "(2.0 epochs)" in summary_text(plan_first(tokens=6400))


def test_a_second_stage_counts_all_rows_that_it_passes_over() -> None:
    first = plan_first(tokens=640)
    assert "In 80 rows, an earlier stage has trained" in summary_text(plan_after(first, 10, steps=10))
    twice = {"data": ["a.jsonl", "b.txt"], "data_weights": [9, 1], "tokens": 9600, "validation": 0}
    assert "In 80 rows, an earlier stage has trained" in summary_text(plan_after(first, 10, **twice))


def test_the_mean_loss_of_a_round_is_not_called_the_loss_of_a_step(capsys: pytest.CaptureFixture[str]) -> None:
    planned = plan_first(steps=4, local_steps=2)
    assert "rounds of up to 2 steps" in summary_text(planned)
    assert "replica" not in summary_text(planned)
    train(planned, "result")
    record = read_record(Path("result"))
    assert f"| loss in the first round | {record.first_loss:.4f} |" in Path("result/README.md").read_text()
    Terminal().show_result(Path("result"), record)
    output = capsys.readouterr().out
    assert f"{record.last_loss:.3f} in the last round." in output
    assert "Since step" not in output

    continued = record.model_copy(update={"spec": plan_after(planned, 4, steps=4).spec})
    Terminal().show_result(Path("result"), continued)
    assert "Since step 4" in capsys.readouterr().out


def test_the_end_of_a_text_is_not_shown_as_a_prompt() -> None:
    write_rows(Path("held.jsonl"), [{"text": f"{number:02}" * 17} for number in range(20)])
    planned = plan_first(validation="held.jsonl")
    samples = sorted(planned.samples, key=lambda sample: len(sample.prompt_tokens))
    assert len(samples[0].prompt_tokens) == 1
    shown = choose_answered(planned.spec.model, samples, planned.request.options)
    assert [len(sample.prompt_tokens) for sample in shown] == [16] * 3


def test_the_plan_shows_no_warm_up_that_is_over() -> None:
    first = plan_first(steps=20)
    assert "with a warm-up until step 2" in summary_text(plan_after(first, 1))
    assert "with no warm-up" in summary_text(plan_after(first, 2))


def test_a_vocabulary_that_is_too_small_names_its_setting() -> None:
    configure(vocab_size=256)
    with pytest.raises(ConfigError, match=r"has 260 tokens.*raise vocab_size"):
        plan_first()


def test_the_code_of_the_model_card_fits_a_short_context(monkeypatch: pytest.MonkeyPatch) -> None:
    config = {"model_type": "gpt2", "vocab_size": 260, "n_embd": 32, "n_layer": 1, "n_head": 2, "n_positions": 64}
    Path("base/config.json").write_text(json.dumps(config))
    train(plan_first(steps=3, learning_rate=1e-6), "result")
    monkeypatch.chdir("result")
    exec(Path("README.md").read_text().split("```")[1].removeprefix("python"), {})
    assert "| objective | pretraining |" in Path("README.md").read_text()


def test_a_plan_states_the_ramp_of_its_rounds():
    assert "ramps up" not in summary_text(plan_first(steps=16))
    first = plan_first(steps=16, local_steps=8)
    assert "In each round after the first, the rate ramps up over 4 steps." in summary_text(first)
    assert "In each round, the rate ramps up over 4 steps." in summary_text(plan_after(first, 8))
    assert "In each round, the rate ramps up over 2 steps." in summary_text(plan_first(replicas=2, local_steps=2))


@pytest.mark.parametrize(("steps", "warmup"), [(1, 0), (10, 0), (20, 4)])
def test_a_linear_decay_to_zero_is_that_of_transformers(steps: int, warmup: int) -> None:
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.01)
    scheduler = get_linear_schedule_with_warmup(optimizer, warmup, steps)
    expected = []
    for _ in range(steps):
        expected += scheduler.get_last_lr()
        optimizer.step()
        scheduler.step()

    ours = rates(plan_first(steps=steps, warmup_steps=warmup, schedule="linear", min_learning_rate=0))
    assert ours[warmup:] == pytest.approx(expected[warmup:])
    # Our warm-up is one step ahead, because it has no step at a rate of 0.
    assert ours[:warmup] == pytest.approx(expected[1 : warmup + 1])


@pytest.mark.parametrize(
    ("optimizer", "replicas", "later_replicas"), [("muon", 1, 1), ("muon", 2, 2), ("muon", 2, 1), ("adamw", 1, 1)]
)
def test_continuing_at_a_tiny_rate_leaves_the_model_as_it_is(
    optimizer: str, replicas: int, later_replicas: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.engine.steps.merge.plan_noise", lambda *_, **__: None)
    first = train(plan_first(steps=8, optimizer=optimizer, replicas=replicas, local_steps=2), "first")
    second = train(plan_from("first", steps=8, learning_rate=1e-9, replicas=later_replicas), "second")
    assert (second.weights - first.weights).abs().max() < 1e-6


def test_a_continued_run_from_scratch_still_gets_noise() -> None:
    first = train(plan_first(steps=2, local_steps=2), "first")
    second = train(plan_from("first", steps=2, learning_rate=1e-9), "second")
    assert 1e-5 < (second.weights - first.weights).abs().max() < 1e-3


def test_only_a_new_rate_clears_the_outer_momentum() -> None:
    first = plan_first(steps=40, schedule="wsd", replicas=2, local_steps=2)

    def clears(earlier: LocalPlan, done: int, **changes: Any) -> bool:
        return plan_after(earlier, done, **changes).spec.start.clears_momentum

    assert not clears(first, 36)
    assert not clears(first, 36, steps=8)
    assert not clears(first, 8, steps=80, learning_rate=0.01)
    assert clears(first, 40, steps=8, learning_rate=0.01)
    assert clears(first, 8, warmup_steps=10**6)

    second = plan_after(first, 8, learning_rate=1e-4)
    assert clears(second, 0)
    assert not clears(second, 4)


def test_wsd_holds_the_peak_and_decays_linearly() -> None:
    assert rates(plan_first(steps=15, schedule="wsd")) == [0.005, *[0.01] * 11, 0.007, 0.004, 0.001]
    assert rates(plan_first(steps=5, schedule="wsd", decay_steps=2)) == [0.005, 0.01, 0.01, 0.0055, 0.001]
    assert rates(plan_first(steps=5, schedule="constant")) == [0.005, *[0.01] * 4]


@pytest.mark.parametrize("schedule", ["cosine", "linear", "constant", "wsd"])
def test_any_spec_has_rates_up_to_its_peak(schedule: Any) -> None:
    counts = dict.fromkeys(("steps", "decay_steps", "replicas"), (1, 2, 256))
    counts |= dict.fromkeys(("warmup_steps", "steps_before", "earliest_decay"), (0, 1, 2**40))
    for values in product(*counts.values()):
        settings: dict[str, Any] = dict(zip(counts, values, strict=True))
        config = TrainingConfig(learning_rate=1.0, schedule=schedule, **settings)
        assert all(0 <= config.learning_rate_at(position) <= 1 for position in (0, 1, 255, 999))


@pytest.mark.parametrize("schedule", ["cosine", "linear", "constant", "wsd"])
def test_a_stopped_run_keeps_its_rates(schedule: str) -> None:
    first = plan_first(steps=20, schedule=schedule)
    for done in (1, 9, 18):
        assert rates(plan_after(first, done)) == rates(first)[done:]


@pytest.mark.parametrize(
    ("schedule", "done", "changes"),
    [("cosine", 300, {}), ("wsd", 300, {}), ("wsd", 900, {}), ("constant", 1000, {"schedule": "wsd"})],
)
def test_a_cool_down_starts_at_the_current_rate(schedule: str, done: int, changes: dict[str, Any]) -> None:
    first = plan_first(steps=1000, schedule=schedule)
    second = plan_after(first, done, steps=20, **changes)
    curve = [rates(first)[done - 1], *rates(second)]
    assert all(0 < before - after < 0.001 for before, after in pairwise(curve))
    assert curve[-1] == 0.001
    assert rates(plan_after(second, 7)) == rates(second)[7:]


def test_a_finished_decay_rises_only_with_a_new_rate() -> None:
    assert rates(plan_after(plan_first(steps=9), 9, steps=3)) == [0.001] * 3
    first = plan_first(steps=9, min_learning_rate=0, decay_steps=3)
    with pytest.raises(ConfigError, match="--learning-rate"):
        plan_after(first, 9, steps=3)
    assert rates(plan_after(first, 9, steps=3, learning_rate=0.02, schedule="constant")) == [0.02] * 3


def test_a_new_budget_does_not_cut_the_warm_up_short() -> None:
    first = plan_first(steps=20, schedule="wsd", warmup_steps=8)
    assert (
        rates(plan_after(first, 2, tokens=38 * 64)) == rates(plan_first(steps=40, schedule="wsd", warmup_steps=8))[2:]
    )


@pytest.mark.parametrize("replicas", [1, soak(2)])
def test_wsd_that_is_stopped_and_extended_has_the_bits_of_one_run(replicas: int) -> None:
    options = {"schedule": "wsd", "replicas": replicas, "local_steps": None if replicas == 1 else 2}
    train(plan_first(steps=12, **options), "stopped", updates=4 if replicas == 1 else 1)
    for total, changes in ((12, {}), (20, {"steps": 16})):
        whole = train(plan_first(steps=total, **options), f"whole-{total}")
        assert train(plan_from("stopped", **changes), f"continued-{total}").digest() == whole.digest()


def test_a_second_stage_on_other_data_and_twice_the_context_keeps_the_optimizer() -> None:
    first = train(plan_first(steps=4, schedule="constant"), "first")
    Path("a.jsonl").unlink()
    stage: dict[str, Any] = {"seq_len": 64, "steps": 1, "validation": 0}
    record = sentinel_market.resume("first", data="b.txt", out="second", **stage).record
    (second,) = read_checkpoints(Path("second"), record.spec, record.checkpoint)
    assert record.spec.start.sequences == 0
    assert record.spec.training.batch_size == 2
    assert json.loads(Path("second/config.json").read_text())["max_position_embeddings"] == 64
    assert find_changes(Path("second")) == []

    # The same step with a reset optimizer has the same gradient, and lacks only the earlier moments.
    planned = plan_from("first", data="b.txt", **stage)
    blobs = (Checkpoint.from_weights(first.weights).to_bytes(), planned.start_blobs[-1])
    reset = train(replace(planned, start_blobs=blobs), "reset")
    assert second.step == 5
    assert second.first_moment.allclose(reset.first_moment + 0.9 * first.first_moment, atol=1e-8)
    assert second.second_moment.allclose(reset.second_moment + 0.95 * first.second_moment, atol=1e-12)
    assert not second.weights.allclose(reset.weights, atol=1e-3)

    flags = ("--data", "b.txt", "--seq-len", "16", "--validation", "0", "--steps", "1", "--out", "third", "--yes")
    CommandLine(load_settings().home)("job", "continue", "second", *flags)
    assert json.loads(Path("third/config.json").read_text())["max_position_embeddings"] == 64
    assert "sentinel job continue" in summary_text(plan("third", rows="b.txt"))
    with pytest.raises(ConfigError, match=r"a\.jsonl"):
        plan_from("first", steps=1)


def test_another_length_alone_reads_the_earlier_sources_for_an_epoch() -> None:
    mixture = RECIPE | {"rows": ["a.jsonl", "b.txt"], "data_weights": [3, 1], "tokens": 640}
    first = plan("base", **mixture)
    second = plan_after(first, first.spec.training.steps, seq_len=64)
    assert second.report.tokens == pytest.approx(640, abs=64)
    assert [count / second.report.tokens for _, count in second.report.sources] == pytest.approx([0.75, 0.25], abs=0.1)
    assert second.spec.training.steps == math.ceil(second.request.shape.sequences / 2)


def test_three_stages_validate_only_on_text_that_none_has_trained_on() -> None:
    first = plan("base", rows="b.txt", **RECIPE | {"validation": 0.1, "seq_len": 32})
    second = plan_after(first, 1, data="a.jsonl", steps=1)
    third = plan_after(second, 1, data="b.txt", validation=0.3, seq_len=64, steps=2)

    assert third.report.validation_tokens == first.report.validation_tokens > 0
    assert rebuild_data(third.spec, third.source).to_bytes() == third.data
    assert plan_after(third, 1, validation=0.5, seq_len=16).report.validation_tokens == first.report.validation_tokens
    assert plan_after(plan_first(), 1, validation=0.1, seq_len=16).spec.training.eval_sequences == 0


def test_a_second_stage_keeps_an_adapter_and_its_template(tmp_path: Path) -> None:
    (tmp_path / "pretrained").mkdir()
    first = plan(sparse_model(tmp_path / "pretrained"), lora_rank=2, chat_template="none", seq_len=128)
    second = plan_after(first, 2, data=chat_rows(30))
    assert second.spec.model == first.spec.model
    assert second.spec.training.batch_size == first.spec.training.batch_size
    assert second.source.chat_template == first.source.chat_template
    with pytest.raises(ConfigError, match="seq_len = 100000 is too long"):
        plan_after(first, 2, data="b.txt", seq_len=100_000)


def test_learned_positions_cannot_grow() -> None:
    config = {"model_type": "gpt2", "n_embd": 16, "n_head": 2, "n_layer": 1, "n_positions": 32, "vocab_size": 260}
    Path("base/config.json").write_text(json.dumps(config))
    with pytest.raises(ConfigError, match=r"at most 32.*learned positions"):
        plan_after(plan_first(), 2, seq_len=64)


def test_a_pattern_names_the_same_files_from_another_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("run [1]").mkdir()
    monkeypatch.chdir("run [1]")
    Path("own.txt").write_text(" ".join(map(str, range(99))))
    first = plan(tmp_path / "base", rows="*.txt", **RECIPE)
    here = plan_after(first, 1, seq_len=16)
    monkeypatch.chdir(tmp_path)
    assert plan_after(first, 1, seq_len=16).data == here.data


def test_another_length_asks_for_data_that_was_in_memory() -> None:
    with pytest.raises(ConfigError, match="the list was only in the memory of an earlier run"):
        plan_after(plan_first(validation=[{"text": "other"}]), 1, seq_len=16)


def test_an_edited_base_is_refused_before_the_training() -> None:
    train(plan_first(steps=2), "first")
    path = Path("base/tokenizer.json")
    tokenizer = json.loads(path.read_text())
    ids = tokenizer["model"]["vocab"]
    ids["a"], ids["b"] = ids["b"], ids["a"]
    path.write_text(json.dumps(tokenizer))
    with pytest.raises(ConfigError, match="tokenizer of the base model has changed"):
        plan_from("first", data="b.txt")
    configure(max_position_embeddings=64)
    with pytest.raises(ConfigError, match=r"different config\.json"):
        plan_from("first", steps=1)


def test_a_strangers_result_does_not_choose_the_files_to_train_on() -> None:
    train(plan_first(steps=2), "result")
    with pytest.raises(ConfigError, match=r"a\.jsonl.*--data"):
        plan_from("result", steps=2, seq_len=16)
    assert plan_from("result", steps=2, seq_len=16, data="a.jsonl").spec.model.seq_len == 16
