"""In the portable class, each family is as accurate as with bf16 products, and no token sees a later one."""

from pathlib import Path
from statistics import median

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute.portable import portable_arithmetic
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.families import get_family
from sentinel_market.engine.stages.checks import find_unportable_feature
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.step import compute_gradient
from sentinel_market.engine.values.batches import Batch, Microbatch
from testbed.arithmetic import rounded_products
from testbed.models import ALL_CONFIGS, load_test_model, write_model
from tests.support.variants import soak_except
from tests.unit.engine.compute.support import relative_error, same_bits
from tests.unit.support import make_config

pytestmark = pytest.mark.slow


def load_model(folder: Path, family: str) -> tuple[ModelSection, Tensor]:
    """Return a tiny model with a trainable token, and adapters that are not zero."""
    section = load_test_model(write_model(folder, family, dtype=torch.bfloat16), trainable_tokens=(2,))
    weights = StageModel(section).initial_weights(0)
    return section, weights + 0.03 * torch.randn(len(weights))


def make_tokens(section: ModelSection, length: int, second_document: int) -> Tensor:
    tokens = torch.randint(section.vocab_size, (2, length))
    if not get_family(section).is_recurrent:
        tokens[:, second_document].bitwise_not_()
    return tokens


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "llama-3.2"))
def test_the_median_error_is_at_most_that_of_bf16_products(tmp_path: Path, family: str) -> None:
    section, weights = load_model(tmp_path, family)
    native, portable = StageModel(section), StageModel(section, portable=True)
    errors, bf16_errors = [], []
    for _ in range(8):
        batch = Batch((Microbatch(make_tokens(section, 24, 9), torch.randint(section.vocab_size, (2, 24))),), 48)
        gradients = []
        for dtype in (torch.float32, torch.bfloat16):
            with rounded_products(dtype):
                gradients.append(compute_gradient(native, weights, batch, config=make_config())[1])
        errors.append(relative_error(compute_gradient(portable, weights, batch, config=make_config())[1], gradients[0]))
        bf16_errors.append(relative_error(gradients[1], gradients[0]))
    print(f"{family}: {median(errors) / median(bf16_errors):.2f} of the error of bf16")  # noqa: T201
    assert median(errors) <= median(bf16_errors)
    assert not find_unportable_feature(section)


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "gemma-2", "gpt-oss", "qwen3.5", "qwen4-moe"))
def test_no_later_token_and_no_other_document_changes_a_logit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    if "n_positions" in ALL_CONFIGS[family]:
        monkeypatch.setitem(ALL_CONFIGS[family], "n_positions", 300)
    section, weights = load_model(tmp_path, family)
    stage = StageModel(section, portable=True)
    stage.load_weights(weights)
    # The tokens that stay cross the end of a tile of attention, and end inside a chunk of a recurrent layer.
    tokens, changed = make_tokens(section, 300, 40), make_tokens(section, 300, 40)
    kept = slice(0 if get_family(section).is_recurrent else 40, 275)
    changed[0, kept] = tokens[0, kept]
    with torch.no_grad(), portable_arithmetic():
        first, second = (stage.compute_logits(stage(rows).flatten(end_dim=1)) for rows in (tokens, changed))
    assert same_bits(first[kept], second[kept])
    assert not same_bits(first[275:300], second[275:300])
