"""`sentinel tune` up to the question "Start?". It needs no network and no key."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from sentinel_market.cli.main import cli

pytestmark = pytest.mark.slow

ROWS = [{"question": f"q{number}", "answer": "a", "label": number, "id\x1b[2J": 1} for number in range(20)]
MAPS = ("--map", "prompt=question,completion=answer", "--map", "ignore=label")


@pytest.fixture(autouse=True)
def in_a_folder_with_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    Path("rows.json").write_text(json.dumps(ROWS))


def tune(*arguments: str, answer: str = "") -> Result:
    return CliRunner().invoke(cli, ["tune", "some/model", "rows.json", "--offline", *MAPS, *arguments], input=answer)


@pytest.mark.parametrize(("arguments", "answer"), [(("--dry-run",), "y\n"), (("--dry-run", "--yes"), ""), ((), "n\n")])
def test_it_stops_after_the_quote_without_an_error(arguments: tuple[str, ...], answer: str) -> None:
    result = tune(*arguments, answer=answer)
    assert result.exit_code == 0, result.output
    assert "Columns not used: id\\x1b[2J, label." in result.output
    assert "learns a<|end|>" in result.output
    assert ("Start?" in result.output) == (not arguments)
    assert result.output.endswith("Nothing was started.\n")
    assert not [word for word in ("class", "paid", "verifier", "job") if word in result.output]
    assert [path.name for path in Path().iterdir()] == ["rows.json"]


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ((), "add --yes"),
        (("--out", "rows.json"), "exists"),
        (("--budget", "5"), "budget is not an option of this run"),
        (("--weight-decay", "11"), "weight_decay is 11.0; it must be a number from 0 to 10"),
        (("--device", "nowhere"), "use --device cpu"),
        (("--compute-class", "ffff"), "use --compute-class native or portable"),
        (("--config", "missing.toml"), "cannot read missing.toml"),
    ],
)
def test_a_mistake_gets_a_sentence(arguments: tuple[str, ...], sentence: str) -> None:
    result = tune(*arguments)
    assert result.exit_code == 2
    assert sentence in result.output


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_flags_override_the_config_file(encoding: str) -> None:
    settings = "steps = 30\nbits = 2\nweight_decay = 0\neval_steps = 2\nseed = 7\n"
    Path("job.toml").write_text(settings, encoding=encoding, newline="\r\n")
    quote = json.loads(tune("--config", "job.toml", "--bits", "4", "--batch-size", "3", "--dry-run", "--json").stdout)
    job = quote["spec"]
    assert [job["training"][name] for name in ("steps", "bits", "batch_size", "weight_decay")] == [30, 4, 3, 0]
    assert job["training"]["eval_steps"] == 2
    assert job["seed"] == 7
    assert quote["started"] is False
    assert quote["data"]["example"][-1] == {"text": "a<|end|>", "learned": True}


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        (b"top_k = 2", "top_k"),
        (b"learning-rat = 1", "no option learning-rat; did you mean learning_rate?"),
        (b"[training]\nsteps = 1", "without tables"),
        (b'steps = "many"', "in job.toml, steps is 'many'"),
        (b"steps = true", "steps is True"),
        (b"steps: 3", "is not TOML"),
        (b"name = '\xe9'", "save it as UTF-8"),
    ],
)
def test_a_wrong_config_file_is_explained(content: bytes, sentence: str) -> None:
    Path("job.toml").write_bytes(content)
    result = tune("--config", "job.toml", "--dry-run")
    assert result.exit_code == 2
    assert sentence in result.output


def test_a_bad_option_is_refused_before_the_model_is_looked_for() -> None:
    for flags in (("--beta1", "1"), ("--validation", "2"), ("--device", "nowhere"), ("--out", "rows.json")):
        result = CliRunner().invoke(cli, ["tune", "./no-such-model", "no-such-data", *flags])
        assert result.exit_code == 2
        assert flags[1] in result.output
        assert "no-such" not in result.output


def test_the_result_is_printed_before_metrics_that_do_not_fit_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.evaluation.generation.free_memory", lambda: 0)
    result = tune("--steps", "1", "--metric", "exact", "--out", "model", "--yes")
    assert result.exit_code == 0, result.output
    output = " ".join(result.output.split())
    assert output.index("metrics will be skipped") < output.index("is in model") < output.index("metrics are skipped")
