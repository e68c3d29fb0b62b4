"""The result of a job on a 4-bit base loads, generates and merges with that base."""

from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.output.merge import merge_result
from sentinel_market.train.output.verify import find_changes
from tests.unit.train.output.test_folder import make_result

TOKENS = torch.arange(16)[None]


def run_card(folder: Path) -> torch.Tensor:
    """Run the code of a model card, and return the logits of the model that it has loaded."""
    variables: dict[str, Any] = {}
    code = (folder / "README.md").read_text().split("```")[1].removeprefix("python")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        # On a CPU with these instructions, bitsandbytes would compute in bf16.
        patch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: False)
        exec(code.replace("max_new_tokens=64", "max_new_tokens=2"), variables)
    return variables["model"].model(TOKENS).logits.detach()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "kind"),
    [
        ("llama-3.2", "nf4"),
        ("gpt-oss", "mxfp4"),
        pytest.param("qwen2.5", "saved-double", marks=pytest.mark.soak),
        pytest.param("gpt-2", "nf4", marks=pytest.mark.soak),
        pytest.param("gpt-2", "saved", marks=pytest.mark.soak),
        pytest.param("qwen3-moe", "nf4", marks=pytest.mark.soak),
    ],
)
def test_the_card_and_the_merge_give_the_trained_model(tmp_path: Path, family: str, kind: str) -> None:
    sample = make_result(tmp_path, family, "lora", False, quantized=kind)
    merged = tmp_path / "merged"
    merge_result(sample.folder, merged, dtype="float32")
    assert find_changes(merged) == []
    # bitsandbytes cannot quantize experts, and the card says so.
    for folder in [merged] if family == "qwen3-moe" else [merged, sample.folder]:
        torch.testing.assert_close(run_card(folder), sample.logits(TOKENS), rtol=0, atol=1e-3)
    generators = [TextGenerator.from_result(folder) for folder in (sample.folder, merged)]
    assert len({generator.generate([generator.prompt("hi")], 8)[0].answer for generator in generators}) == 1
