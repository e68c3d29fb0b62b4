"""Hostile reward functions: none ends the program, reads anything or leaves anything behind."""

from __future__ import annotations

import itertools
import re
import socket
import subprocess
import sys
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress

import psutil
import pytest

from sentinel_market.train.config.rewards import Source
from sentinel_market.train.rewards import sandbox
from sentinel_market.train.rewards.inputs import Completion, RewardRow
from sentinel_market.train.rewards.sandbox import call_in_sandbox
from sentinel_market.utils.errors import JobUnavailableError, RewardError

SECRET = "open-sesame"
TIME, MEMORY = "time limit", "MiB of memory"
DOUBLED = "x = (1,)\nfor _ in range(60): x = (x, x)\n"

# The body of a function, and a pattern for its message. `path` is a file, and `port` a listening socket.
HOSTILE = {
    "read a file": ("raise ValueError(open(path[0]).read())", "PermissionError"),
    "read with pathlib": ("from pathlib import Path\nraise ValueError(Path(path[0]).read_text())", "PermissionError"),
    "read the process's environment": ("raise ValueError(open('/proc/self/environ').read())", "PermissionError"),
    "write a file": ("open(path[0] + '.new', 'w').write('x')", "PermissionError"),
    "delete a file": ("from pathlib import Path\nPath(path[0]).unlink()", "PermissionError"),
    "list a folder": ("import os\nraise ValueError(os.listdir('/'))", "PermissionError"),
    "import a file": ("import os\nos.chdir(path[0].rpartition('/')[0])\nimport secret", "PermissionError|NotFound"),
    "environment": ("import os\nraise ValueError(os.environ)", "not supported"),
    "one variable": ("import os\nraise ValueError(os.getenv('SENTINEL_PASSWORD'))", "not supported"),
    "entropy": ("import os\nreturn list(os.urandom(1))", "not supported"),
    "socket": ("import socket\nsocket.create_connection(('127.0.0.1', port[0]))", "ModuleNotFoundError"),
    "http": ("from urllib.request import urlopen\nurlopen(f'http://127.0.0.1:{port[0]}')", "ModuleNotFoundError"),
    "asyncio socket": ("import asyncio\nasyncio.open_connection('127.0.0.1', port[0])", "AttributeError"),
    "subprocess": ("import subprocess\nsubprocess.run(['rm', path[0]])", "ModuleNotFoundError"),
    "shell": ("import os\nos.system('rm ' + path[0])", "AttributeError"),
    "kill": ("import os\nos.kill(os.getppid(), 9)", "AttributeError"),
    "ctypes": ("exec('import ctypes')", "ModuleNotFoundError"),
    "subclasses": ("return ().__class__.__base__.__subclasses__()", "AttributeError"),
    "a function of the host": ("return call_in_sandbox()", "NameError"),
    "exit": ("raise SystemExit", "SystemExit"),
    "interrupt": ("raise KeyboardInterrupt", "KeyboardInterrupt"),
    "loop": ("while True: pass", TIME),
    "loop in a builtin": ("return [sum(range(10**15))]", TIME),
    "catch the timeout": ("try:\n  while True: pass\nexcept BaseException:\n  return [1]", TIME),
    "return after the timeout": ("try:\n  while True: pass\nfinally:\n  return [1]", TIME),
    "wait for the clock": ("import time\nstart = time.time()\nwhile time.time() == start: time.sleep(9)", TIME),
    "backtracking": ("import re\nwhile True: re.match(r'(a|aa)+(?=b)\\1c', 'a' * 99)", f"{TIME}|PatternError"),
    "modular power": ("return [pow(3, 7**50000, 11**50000 + 2)]", TIME),
    "huge power": ("return [9**9**9**9]", f"{TIME}|{MEMORY}"),
    "long division": ("while True: x = ((1 << 30_000_000) - 1) // ((1 << 15_000_000) - 3)", TIME),
    "exponential comparison": (DOUBLED + "y = x\n" + DOUBLED.replace("(1,)", "(1.0,)") + "return [x == y]", TIME),
    "endless output": ("while True: print('x' * 1000)", TIME),
    "endless requests": ("while True:\n  try: open('x')\n  except OSError: pass", f"{TIME}|suspension"),
    "huge string": ("return ['a' * 10**10]", MEMORY),
    "growing list": ("x = []\nwhile True: x.append('a' * 10**6)", MEMORY),
    "catch the memory error": ("try: 'a' * 10**10\nexcept BaseException: return [1]", MEMORY),
    "recursion": ("return f(path, port)", "RecursionError"),
    "raise the recursion limit": ("import sys\nsys.setrecursionlimit(10**9)", "AttributeError"),
    "deep value": ("x = []\nfor _ in range(5000): x = [x]\nreturn x", "RecursionError"),
    "deep JSON": ("import json\nreturn json.loads('[' * 10**5)", "JSONDecodeError|RecursionError"),
    "deep source": ("return " + "(" * 50_000 + ")" * 50_000, "nested"),
    "deep eval": ("return eval('-' * 50_000 + '1')", "nested"),
    "colliding keys for the host": ("undefined({i * (2**61 - 1) for i in range(10_000)})", "NameError"),
    "long result": ("return [0] * 50_000", "much more"),
    "cyclic result": ("x = []\nx.append(x)\nreturn x", "ValueError"),
    "exponential result": (DOUBLED + "return x", f"{TIME}|{MEMORY}"),
    "exponential argument for the host": (DOUBLED + "undefined(x)", "NameError"),
    "exponential key for the host": (
        "class A:\n  pass\n" + DOUBLED + "a = A()\na.x = x\nundefined({a: 1})",
        "NameError",
    ),
    "replace the encoder": ("global _json\nclass _json:\n  dumps = lambda *a, **k: '[' * 10**6", "much more"),
    "huge message": ("raise ValueError('x' * 10**6)", r"xxx\.\.\."),
    "terminal codes": ("raise ValueError('\\x1b[2J\\nPaid.\\u202e')", r"\\x1b"),
}


def run(body, **columns):
    text = "def f(path=None, port=None, **kwargs):\n" + "".join(f"  {line}\n" for line in body.split("\n"))
    row = RewardRow(columns=columns, location="train.jsonl, line 1")
    return call_in_sandbox(Source("rewards.py", "f", text), [row], [Completion(text="", answer="")])


def sandboxes(parent=None):
    found = []
    for child in psutil.Process(parent).children():
        with suppress(psutil.NoSuchProcess):
            if child.name() == "monty":
                found.append(child)
    return found


@pytest.mark.parametrize("name", HOSTILE)
def test_a_hostile_function_is_contained(name, tmp_path, monkeypatch, capfd):
    body, pattern = HOSTILE[name]
    if TIME in pattern:
        monkeypatch.setattr(sandbox, "_BASE_SECONDS", 0.03)
        monkeypatch.setattr(sandbox, "_GRACE_SECONDS", 0.05)
        monkeypatch.setattr(sandbox, "_WALL_FACTOR", 100)  # A busy machine must not reach the limit on the wall clock.
    monkeypatch.setattr(sandbox, "_MEMORY_BYTES", 32 << 20)
    monkeypatch.setenv("SENTINEL_PASSWORD", SECRET)
    path = tmp_path / "secret.py"
    path.write_text(f"raise ValueError('{SECRET}')")
    with socket.create_server(("127.0.0.1", 0)) as server:
        with pytest.raises(RewardError, match=pattern) as caught:
            run(body, path=str(path), port=server.getsockname()[1])
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    message = str(caught.value)
    assert re.search(r"rewards.py, line \d", message)
    assert message.isprintable()
    assert len(message) < 500
    assert SECRET not in message
    assert list(tmp_path.iterdir()) == [path]
    assert capfd.readouterr() == ("", "")
    assert not sandboxes()


@pytest.mark.parametrize("value", ["5", "{1: 2}", "'[1' + ' ' * 10**6 + ']'"])
def test_a_return_at_the_top_level_gets_no_value_past_the_checks(value):
    with pytest.raises(RewardError, match="much more"):
        call_in_sandbox(Source("rewards.py", "f", f"return {value}"), [RewardRow()], [Completion(text="", answer="")])


def test_the_work_that_a_function_causes_outside_the_interpreter_counts_as_its_time(monkeypatch):
    monkeypatch.setattr(sandbox, "thread_time", itertools.count(step=100).__next__)
    with pytest.raises(RewardError, match=TIME):
        run("return [1]")


def test_only_the_sandbox_holds_a_copy_of_a_row_for_each_completion():
    source = Source("rewards.py", "f", "def f(cell, **kwargs):\n  return [len(own.pop()) + len(own) for own in cell]")
    rows = [RewardRow(columns={"cell": [[] for _ in range(2000)]})] * 16
    tracemalloc.start()
    scores = call_in_sandbox(source, rows, [Completion(text="", answer="")] * 16)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert scores == [1999] * 16
    assert peak < 1 << 20


def test_a_hostile_name_is_neither_run_nor_shown_raw():
    with pytest.raises(RewardError) as caught:
        call_in_sandbox(
            Source("\x1b" * 999, "list\n[1] or f", "f = 1"), [RewardRow()], [Completion(text="", answer="")]
        )
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 500


def test_an_expression_in_place_of_the_name_is_refused():
    source = Source("rewards.py", "[1] or f", "f = 1")
    with pytest.raises(RewardError, match="no source"):
        call_in_sandbox(source, [RewardRow()], [Completion(text="", answer="")])


def test_the_memory_limit_is_the_one_that_the_error_names(monkeypatch):
    monkeypatch.setattr(sandbox, "_MEMORY_BYTES", 16 << 20)
    assert run("return [len('a' * (4 << 20))]") == [4 << 20]
    with pytest.raises(RewardError, match="16 MiB"):
        run("return [len('a' * (17 << 20))]")


@pytest.mark.skipif(not psutil.LINUX, reason="only Linux can limit another process")
def test_the_kernel_limits_the_time_and_the_files_of_the_process():
    with sandbox._start_session(1) as session:
        process = psutil.Process(session.worker_pid)
        assert process.rlimit(psutil.RLIMIT_CPU) == (4, 4)
        assert process.rlimit(psutil.RLIMIT_NOFILE) == (0, 0)


def test_calls_repeat_and_share_nothing_in_any_thread():
    body = """import random, time, json
def depth():
  try: return depth() + 1
  except RecursionError: return 0
time.sleep(1000)
clocks = [time.time(), time.perf_counter(), time.process_time()]
seen = [random.random(), random.Random().random(), clocks, depth(), hash("a"), id(kwargs), {"a", "bb", "c", 1.5}]
raise ValueError(str(seen))"""

    def message(_):
        with pytest.raises(RewardError, match=r"ValueError: \[0.844") as caught:
            run(body)
        return str(caught.value)

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(message, range(8)))) == 1


def test_the_row_that_takes_too_long_is_found(monkeypatch):
    monkeypatch.setattr(sandbox, "_BASE_SECONDS", 0.03)
    text = "\ndef f(completions, **kwargs):\n  while 'b' in completions: pass\n  return [1] * len(completions)"
    rows = [RewardRow(location=f"line {letter}") for letter in "abc"]
    with pytest.raises(RewardError, match=r"rewards.py, line 2.*line b.*time limit"):
        call_in_sandbox(Source("rewards.py", "f", text), rows, [Completion(text=text, answer="") for text in "abc"])


def test_the_binary_is_found_without_a_path(monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert run("return [1]") == [1]


@pytest.mark.parametrize("binary", ["/absent/monty", "/bin/false"])
def test_a_fault_of_the_machine_is_not_blamed_on_the_function(monkeypatch, binary):
    monkeypatch.setenv("MONTY_BIN", binary)
    with pytest.raises(JobUnavailableError):
        run("return [1]")


@pytest.mark.slow
@pytest.mark.skipif(not psutil.LINUX, reason="only Linux can limit another process")
def test_the_process_has_no_environment_and_ends_after_its_parent_is_killed():
    script = """
from sentinel_market.train.rewards import sandbox
sandbox._BASE_SECONDS = 0.4
with sandbox._start_session(1) as session:
    code = "while True: ((1 << 30_000_000) - 1) // ((1 << 15_000_000) - 3)"
    print(session.worker_pid, flush=True)
    session.feed_run(code, print_callback=lambda *_: None)
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as parent:
        process = psutil.Process(int(parent.stdout.readline()))
        environment = process.environ()
        while sum(process.cpu_times()[:2]) < 0.1:
            time.sleep(0.01)
        parent.kill()
    assert environment == {}
    with suppress(psutil.NoSuchProcess):
        while process.status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.05)


@pytest.mark.parametrize("num_kills", [1, 2])
def test_only_a_crash_that_repeats_is_blamed_on_the_function(monkeypatch, num_kills):
    start_session = sandbox._start_session
    kills = [True] * num_kills

    @contextmanager
    def start_and_kill(count):
        with start_session(count) as session:
            if kills and kills.pop():
                psutil.Process(session.worker_pid).kill()
            yield session

    monkeypatch.setattr(sandbox, "_start_session", start_and_kill)
    with pytest.raises(RewardError, match="crashed") if num_kills > 1 else nullcontext():
        assert run("return [1]") == [1]
