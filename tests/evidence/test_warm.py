"""A seat that is warm loads nothing more when somebody waits for its first recompute."""

from __future__ import annotations

import subprocess
import sys

CODE = """
import sys
import torch
from lab.corpus import small_llama
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.models.stage import Stage
from sentinel_market.evidence import recompute

recompute.warm()
config = small_llama(dim=64, num_layers=3, num_heads=2, num_kv_heads=2, ffn_dim=64, seq_len=8)
stage, x = Stage(config, 1, 3), torch.ones(1, 8, 64)
known = set(sys.modules)
recompute.recompute(stage, job_id=1, step=0, input=x, incoming=x, backward=True)
print(len(set(sys.modules) - known))
"""


def test_the_first_recompute_imports_nothing() -> None:
    done = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True, check=True)
    assert int(done.stdout) == 0
