"""The script of docs/detector.md does what the page says."""

import re
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[3] / "docs" / "detector.md"
SCRIPT, CHECK_WITH_INPUTS, *_ = re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize(("first_lie", "banned", "last_step"), [(300, ["worker-1"], 304), (400, [], 399)])
def test_the_script_bans_only_a_liar(
    first_lie: int, banned: list[str], last_step: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {}

    exec(SCRIPT.replace("step >= 300", f"step >= {first_lie}"), names)

    assert (list(names["detector"].banned), names["step"]) == (banned, last_step)
    assert Path("history.png").exists()


@pytest.mark.parametrize("check", ["", CHECK_WITH_INPUTS], ids=["plain", "inputs"])
def test_only_the_stage_input_reveals_shuffled_rows(check: str) -> None:
    script = SCRIPT.replace("-hidden", "hidden.roll(1, 0)").replace("def send", check + "def send")
    names: dict[str, Any] = {}

    exec(script.partition("detector.plot")[0], names)

    assert ("worker-1" in names["detector"].banned) == bool(check)
