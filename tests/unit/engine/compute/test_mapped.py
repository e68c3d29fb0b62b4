import pytest
import torch

from sentinel_market.engine.compute import mapped


def test_the_heap_is_trimmed_while_tensors_are_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    trims = []
    monkeypatch.setattr(mapped, "_TRIM_BYTES", 32)
    monkeypatch.setattr(mapped, "release_free_memory", lambda: trims.append(True))
    values = torch.arange(28.0)

    assert torch.equal(mapped.join_tensors(values.split(4)), values)
    assert len(trims) == values.nbytes // 32
