"""Atomic writes, the messages for disk errors, and the free memory of a container."""

import errno
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.estimates.memory import RESIDENT, MemoryPlan
from sentinel_market.estimates.placement import require_free_memory
from sentinel_market.network.chain.journal import Journal, JournalEntry
from sentinel_market.utils import memory
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import describe_os_error, sqlite_os_error, write_atomically
from sentinel_market.utils.memory import free_memory
from verifier.jobs.acceptance import require_room
from verifier.jobs.capacity import Resources

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_a_file_that_cannot_be_written_stays_as_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "home" / "file"
    write_atomically(path, "old")
    assert path.stat().st_mode & 0o777 == 0o600

    def full(_: int) -> None:
        raise FULL

    monkeypatch.setattr("sentinel_market.utils.files.os.fsync", full)
    with pytest.raises(OSError) as caught:
        write_atomically(path, "new")
    assert describe_os_error(caught.value) == f"no space is left for {path}: make room on its disk, then start again"
    assert path.read_text() == "old"


def test_each_disk_error_has_its_own_way_out(tmp_path: Path) -> None:
    numbers = (errno.ENOSPC, errno.EROFS, errno.EACCES, errno.EMFILE, errno.EIO)
    sentences = {describe_os_error(OSError(number, os.strerror(number)), tmp_path) for number in numbers}
    assert len(sentences) == len(numbers)
    assert all(str(tmp_path) in sentence and ": " in sentence for sentence in sentences)
    assert "No such file" in describe_os_error(OSError(errno.ENOENT, os.strerror(errno.ENOENT), "gone"))


def test_a_journal_on_a_full_disk_is_not_called_damaged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite itself says so, of a file that may have few pages."""
    path, connect = tmp_path / "journal.sqlite3", sqlite3.connect

    def room_for(pages: int) -> None:
        def connected(*args: Any, **options: Any) -> sqlite3.Connection:
            database = connect(*args, **options)
            database.execute(f"PRAGMA max_page_count={pages}")
            return database

        monkeypatch.setattr("sentinel_market.network.chain.journal.sqlite3.connect", connected)

    room_for(2)
    with pytest.raises(OSError, match="No space left") as caught:
        Journal(path)
    assert f"no space is left for {path}" in describe_os_error(caught.value)
    room_for(9)
    opened = Journal(path)
    with pytest.raises(OSError, match="No space left"), opened.exclusive():
        opened.prepare(JournalEntry("0x01", 0, "a deposit", "0x02", b"", bytes(20_000)))
    assert opened.list_unfinished() == [], "what is not written is not sent"
    opened.close()


def test_a_full_disk_does_not_release_the_lock_of_a_database(tmp_path: Path) -> None:
    path = tmp_path / "database"
    with closing(sqlite3.connect(path)) as database:
        database.execute("BEGIN EXCLUSIVE")
        assert sqlite_os_error(Mock(sqlite_errorcode=sqlite3.SQLITE_FULL), path) is not None
        intruder = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('BEGIN EXCLUSIVE')"
        result = subprocess.run([sys.executable, "-c", intruder, path], capture_output=True, text=True, check=False)
    assert "database is locked" in result.stderr


@pytest.mark.parametrize(
    ("line", "mount", "limit", "usage", "prefix", "unlimited"),
    [
        ("0::/outer/inner", "", "memory.max", "memory.current", "", "max"),
        ("4:memory:/outer/inner", "memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_", 2**63 - 4096),
    ],
)
@pytest.mark.parametrize("group", ["", "outer", "outer/inner"])
def test_a_container_has_no_more_memory_than_its_limit(
    line, mount, limit, usage, prefix, unlimited, group, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("psutil.virtual_memory", lambda: Mock(available=8000 << 10))
    monkeypatch.setattr(memory, "CGROUP", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUPS", tmp_path / "own")
    assert free_memory() == 8000 << 10, "macOS has no cgroups"
    (tmp_path / "own").write_text(f"9:name=systemd:/other\n{line}\n")
    folder = tmp_path / mount / group
    folder.mkdir(parents=True, exist_ok=True)
    (folder / limit).write_text(f"{unlimited}\n")
    (folder / usage).write_text("4000000\n")
    (folder / "memory.stat").write_text(f"anon 1\n{prefix}inactive_file 1000000\n{prefix}active_file 500000\n")
    assert free_memory() == 8000 << 10
    (folder / limit).write_text("5000000\n")
    assert free_memory() == 2_500_000, "cached files make room"


def test_native_windows_is_sent_to_wsl2() -> None:
    program = "import sys; sys.platform = 'win32'; sys.modules['fcntl'] = None; import sentinel_market.cli.main"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    (sentence,) = result.stderr.splitlines()
    assert result.returncode != 0
    assert "WSL2" in sentence


@pytest.mark.parametrize("release", ["6.6.87.2-microsoft-standard-WSL2", "6.12.0-amd64"])
@pytest.mark.parametrize(("host_bytes", "gpu_bytes"), [(10**15, 0), (0, 10**15)])
def test_only_a_lack_of_ram_under_wsl_names_its_setting(
    monkeypatch: pytest.MonkeyPatch, release: str, host_bytes: int, gpu_bytes: int
) -> None:
    monkeypatch.setattr("platform.release", lambda: release)
    with pytest.raises(ConfigError) as training:
        require_free_memory([MemoryPlan(RESIDENT, host_bytes, gpu_bytes)], "cpu")
    with pytest.raises(ConfigError) as verifying:
        require_room(Resources(host_bytes=host_bytes, gpu_bytes=gpu_bytes), Resources())
    for error in (training.value, verifying.value):
        assert (".wslconfig" in str(error)) == ("WSL" in release and host_bytes > 0)
