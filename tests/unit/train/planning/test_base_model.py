"""The quote reads the type of the weights from their headers, whatever config.json says."""

import json
from pathlib import Path

import pytest
import torch

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from testbed.models import write_model
from tests.unit.submitter.support import quote


def tiny_base(folder: Path, *, dtype: torch.dtype, declared: str | None) -> Path:
    write_model(folder, dtype=dtype)
    byte_tokenizer().save_pretrained(folder)
    config = folder / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"dtype": declared}))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "declared", "bits"), [(torch.float32, "bfloat16", 32), (torch.bfloat16, None, 16)])
def test_the_job_states_the_bits_of_the_real_weights(
    tmp_path: Path, dtype: torch.dtype, declared: str | None, bits: int
) -> None:
    assert quote(tiny_base(tmp_path, dtype=dtype, declared=declared)).spec.model.base_bits == bits
