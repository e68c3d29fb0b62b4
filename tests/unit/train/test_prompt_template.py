"""A run's `--prompt` is shown to whoever uses its result, and is never dropped in silence."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.run_format import choose_column_map
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.card import model_card
from sentinel_market.train.output.record import RunSources, read_record
from testbed.models import write_model

TEMPLATE = "Classify: {prompt}"
FLAG = f"--prompt '{TEMPLATE}'"
ROWS = [{"prompt": f"Open at {hour}?", "completion": "Yes."} for hour in range(8)]


@pytest.fixture(scope="module")
def result(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("template")
    byte_tokenizer().save_pretrained(write_model(folder / "base"))
    return sentinel_market.tune(
        folder / "base", ROWS, out=folder / "out", prompt=TEMPLATE, steps=1, validation=0
    ).folder


@pytest.mark.slow
def test_the_card_shows_the_template_and_uses_it(result: Path) -> None:
    card = (result / "README.md").read_text()
    assert TEMPLATE in card
    assert "'content': 'Classify: Your question'" in card


@pytest.mark.slow
@pytest.mark.parametrize("placeholders", ["{a}", "{a} {b}", "{"])
def test_a_template_stays_inside_the_code_blocks_of_the_card(result: Path, placeholders: str) -> None:
    record = read_record(result)
    source = replace(record.source, prompt=f"\n```\n<img src=x>\r\\n<img src=y>\x1b{placeholders}")
    card = model_card(record.model_copy(update={"source": source}))
    lines = [line for line in card.splitlines() if "<img" in line]
    assert [line.startswith(("    ", "print(")) for line in lines] in ([True], [True, True])
    assert "\x1b" not in card


@pytest.mark.slow
@pytest.mark.parametrize(("changes", "warns"), [({}, True), ({"prompt": TEMPLATE}, False)])
def test_new_data_without_the_template_gets_a_warning(result: Path, changes: dict[str, Any], warns: bool) -> None:
    plan = sentinel_market.resume(result, data=ROWS[:6], validation=0, dry_run=True, **changes)
    assert any(FLAG in warning for warning in plan.warnings) == warns


@pytest.mark.slow
def test_a_run_from_the_adapter_gets_the_warning_too(result: Path) -> None:
    plan = sentinel_market.tune(result.parent / "base", ROWS, adapter=result, validation=0, dry_run=True)
    assert any(FLAG in warning for warning in plan.warnings)


@pytest.mark.parametrize("completion", ["", "{completion}!"])
def test_an_evaluation_notes_the_template_that_a_map_replaces(completion: str) -> None:
    run = RunSources(prompt=TEMPLATE, completion=completion)
    _, notes = choose_column_map(ROWS, TrainOptions(map="prompt=prompt"), run)
    assert any(FLAG in note and "--map" in note for note in notes)
