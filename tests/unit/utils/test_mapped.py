"""Large blobs and tensors, which are maps of files."""

import json
import os
import socket
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
import safetensors.torch
import torch

from sentinel_market.engine.compute.mapped import join_tensors, to_buffer
from sentinel_market.engine.values.tensors import digest_tensors, load_tensors, save_tensors
from sentinel_market.network.transport.http import HttpClient
from sentinel_market.utils import isolation
from sentinel_market.utils.errors import DiskError, MalformedError
from sentinel_market.utils.files import cache_folder
from sentinel_market.utils.mapped import find_file, join_blob, read_mapped, write_or_link

pytestmark = pytest.mark.usefixtures("on_disk")

DATA = bytes(range(256)) * 40


def test_only_a_large_blob_goes_to_a_file_which_has_no_name_and_ends_with_its_last_view(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert find_file(join_blob([DATA[:100], DATA[:100]])) is None
    view = join_blob([b"ab", DATA, b"cd"])[2:]
    descriptor, offset = find_file(view)

    assert (view, offset) == (DATA + b"cd", 2)
    assert not list(cache_folder().iterdir())
    del view
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)


def test_a_mapped_file_can_be_deleted(tmp_path: Path) -> None:
    (tmp_path / "blob").write_bytes(DATA)
    blob = read_mapped(tmp_path / "blob")
    (tmp_path / "blob").unlink()

    assert find_file(blob)
    assert blob == DATA


def test_storing_a_whole_map_makes_no_second_copy(tmp_path: Path) -> None:
    blob = join_blob([DATA])
    write_or_link(tmp_path / "whole", blob)
    assert (tmp_path / "whole").stat().st_ino == os.fstat(find_file(blob)[0]).st_ino

    for name in ("part", "whole"):
        write_or_link(tmp_path / name, blob[1:])
        assert (tmp_path / name).read_bytes() == DATA[1:]
    assert blob == DATA


def test_a_download_onto_a_full_disk_is_no_fault_of_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    client = HttpClient("http://coordinator", timeout=10)
    answer = Mock(status=200, headers=[], iter_stream=lambda: [DATA[:3000], DATA[3000:]])
    monkeypatch.setattr(
        client._pool, "stream", lambda *_, **__: Mock(__enter__=lambda _: answer, __exit__=lambda *_: None)
    )
    blob = client.request("GET", "/", headers={}, max_bytes=len(DATA)).blob
    assert blob == DATA
    assert find_file(blob)
    assert client.request("GET", "/", headers={}, max_bytes=len(DATA) - 1).blob is None

    monkeypatch.setattr("sentinel_market.utils.mapped._open_unnamed_file", partial(Path("/dev/full").open, "wb"))
    with pytest.raises(DiskError):
        client.request("GET", "/", headers={}, max_bytes=len(DATA))


def test_a_child_gets_the_file_of_a_mapped_tensor_and_a_copy_of_any_other() -> None:
    values = torch.arange(5000.0)
    mapped = join_tensors([values])
    left, right = socket.socketpair()
    with left, right:
        open_files = psutil.Process().num_fds()
        isolation._send(left, (mapped[7:], mapped[:3], values, "end"))
        large, small, copied, end = isolation._receive(right)

        assert (large.tolist(), small.tolist(), copied.tolist(), end) == (
            values[7:].tolist(),
            [0, 1, 2],
            values.tolist(),
            "end",
        )
        assert os.path.sameopenfile(find_file(to_buffer(large))[0], find_file(to_buffer(mapped))[0])
        assert find_file(to_buffer(copied)) is None
        del large
        assert psutil.Process().num_fds() <= open_files


@pytest.mark.parametrize("size", [3, 5001])
def test_tensors_have_the_bytes_of_the_library_and_are_read_in_place(size: int) -> None:
    tensors = {
        "codes": torch.ones(size, dtype=torch.uint8),
        "b": torch.rand(3, 2).T.contiguous(),
        "a": torch.rand(1),
        "half": torch.rand(3).bfloat16(),
        "rows": torch.ones(0, 4).int(),
        "step": torch.tensor(7),
    }
    blob = save_tensors(tensors)
    loaded = load_tensors(blob, max_tensors=6, max_payload_bytes=size + 42)

    assert blob == safetensors.torch.save(tensors)
    assert digest_tensors(loaded) == digest_tensors(tensors)
    assert bool(find_file(to_buffer(loaded["codes"]))) == (size > 4096)


def entry(shape: Any, start: int = 0, stop: int = 8, dtype: Any = "F32") -> dict[str, Any]:
    return {"dtype": dtype, "shape": shape, "data_offsets": [start, stop]}


@pytest.mark.parametrize(
    "header",
    [
        [],
        {"a": None},
        {"a": entry([2], dtype=[])},
        {"a": entry([2], dtype="BOOL")},
        {"a": entry(2)},
        {"a": entry([2.0])},
        {"a": entry([-2, -1])},
        {"a": entry([10**30])},
        {"a": entry([2**62, 2**62])},
        {"a": entry([1], 0, 4)},
        {"a": entry([3], 0, 12)},
        {"a": entry([2]), "b": entry([2])},
        {"a": entry([4], 0, 4, "U8"), "b": entry([1], 4, 8)},
        {"a": entry([2]), "__metadata__": {}},
    ],
)
def test_a_hostile_header_is_malformed(header: object) -> None:
    def load(header: object) -> object:
        text = json.dumps(header, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        return load_tensors(len(text).to_bytes(8, "little") + text + bytes(8), max_tensors=2, max_payload_bytes=99)

    assert load({"a": entry([2])})
    with pytest.raises(MalformedError):
        load(header)
