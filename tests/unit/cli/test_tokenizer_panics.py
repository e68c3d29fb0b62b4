"""A regular expression on which the tokenizers library panics ends each command with one sentence, and nothing else."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.train.planning.tiny_model import tiny_model

pytestmark = pytest.mark.slow

TRAIN = "--steps 1 --validation 0 --yes"


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with data, a base model and its result. Their tokenizer panics on a text that begins with Z."""
    folder = tmp_path_factory.mktemp("workspace")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("SENTINEL_HOME", str(folder / "home"))
        shutil.copytree(tiny_model(), "base")
        path = Path("base/tokenizer.json")
        normalizer = {"type": "Replace", "pattern": {"Regex": "^(?=Z)"}, "content": "xx"}
        path.write_text(json.dumps(json.loads(path.read_text()) | {"normalizer": normalizer}))
        Path("good.jsonl").write_text('{"prompt": "a", "completion": "b"}')
        Path("chats.jsonl").write_text('{"prompt": "Z", "completion": "b"}')
        Path("text.txt").write_text("Zebras have stripes.")
        # Like llama.cpp's converter, this one tokenizes a text of its own.
        Path("convert.py").write_text(
            "import tokenizers\ntokenizers.Tokenizer.from_file('base/tokenizer.json').encode('Z')"
        )
        result = CliRunner().invoke(cli, f"tune base good.jsonl --out result {TRAIN}")
        assert result.exit_code == 0, result.output
    return folder


@pytest.mark.parametrize(
    "command",
    [
        f"tune base chats.jsonl {TRAIN}",
        "tune base text.txt --dry-run",
        "evaluate result chats.jsonl",
        "generate result Z",
        "model export result exported --converter convert.py",
    ],
)
def test_a_panic_gives_one_sentence(
    command: str, workspace: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(workspace)
    monkeypatch.setenv("SENTINEL_HOME", str(workspace / "home"))
    result = CliRunner().invoke(cli, command)

    assert result.exit_code == 2, result.output
    assert "tokenizer.json" in result.stderr.splitlines()[-1]
    assert "Panic" not in result.output
    assert "panicked" not in capfd.readouterr().err
