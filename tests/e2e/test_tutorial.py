"""The tutorial "Catch a cheat" runs as it is written, and its reader sees what it promises."""

import re
from pathlib import Path

import httpx
import pytest

from tests.support.shared_network import assert_no_verifier_has_crashed
from tests.support.tutorial import TUTORIAL, follow_tutorial

pytestmark = [pytest.mark.e2e, pytest.mark.docs, pytest.mark.live, pytest.mark.timeout(1200)]


def mask_ids(text: str) -> str:
    """Replace the addresses, hashes, case ids and step counts, which differ between runs, and collapse the spaces."""
    masked = re.sub(r"\b(0x[0-9a-fA-F]+|[0-9a-f]{8,}|\d+(?= steps))\b", "ID", text)
    return " ".join(masked.split())


def test_the_cheat_is_struck_out_and_slashed_and_the_model_is_pulled(tmp_path: Path) -> None:
    home = tmp_path / "runs" / "tutorial"
    with follow_tutorial(tmp_path) as terminal:
        assert (home / "pulled" / "model.safetensors").is_file()
        assert_no_verifier_has_crashed(home)
        case_id = terminal.read_output("case list").split()[1]
        case_page = httpx.get(f"{terminal.page_url}/api/cases/{case_id}", timeout=60, trust_env=False)

    job = terminal.read_output("sentinel tune")
    (flagged,) = re.findall(r"Step 21: The EMA check flagged worker (0x\w+)", job)
    assert re.findall(r"Worker (0x\w+) was slashed by 10.00 TEST", job) == [flagged]
    assert re.search(rf"mallory, {flagged}\w+ \(banned\)", terminal.read_output("status mallory"))
    (transaction,) = re.findall(r"transaction 0x[0-9a-f]{64}", job)
    assert transaction in terminal.read_output("case list")
    assert transaction in case_page.text
    assert "1.00 TEST for its report" in case_page.text

    assert re.search(r"Stake +10 TEST", terminal.read_output("status mallory"))
    assert re.search(r"Stake +20 TEST", terminal.read_output("status alice"))
    for name in ("verifier-1", "verifier-2"):
        assert re.search(r"(Wallet|Balance) +[12]\b", terminal.read_output(f"status {name}"))
    for command in ("job pull", "model verify"):
        assert "recorded steps out of the model" in terminal.read_output(command)
        assert "may hold" not in terminal.read_output(command)
    assert "The chain confirms" in terminal.read_output("model verify")

    # The page's quoted output is real. Figures in parentheses depend on the CPU.
    shown = mask_ids(job)
    quoted = re.findall(r"^(?:Step \d|Record \d|Case \w+:).*", TUTORIAL.read_text(), re.MULTILINE)
    assert quoted
    for line in quoted:
        assert mask_ids(line.partition("(")[0]) in shown
