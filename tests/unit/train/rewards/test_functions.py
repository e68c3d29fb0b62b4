"""A user's reward function: its import, and its calls."""

from __future__ import annotations

import logging
import os
import signal
import sys
import textwrap
import threading

import numpy as np
import pytest
import torch

from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards import functions
from sentinel_market.train.rewards.functions import call_function, load_function
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.interrupts import interruptible

ROWS = [
    RewardRow(prompt=f"q{line}", columns={"answer": answer}, location=f"train.jsonl, line {line}")
    for line, answer in enumerate(["1", "x", "3"], 1)
]
COMPLETIONS = [Completion(text=text, answer="", tokens=(7, len(text))) for text in ("1", "22", "333")]


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())

    def load(text, name="f"):
        (tmp_path / "rewards.py").write_text(textwrap.dedent(text))
        return load_function(tmp_path / "rewards.py", name)

    return load


@pytest.fixture
def score(load):
    def score(text, rows=ROWS, completions=COMPLETIONS):
        return call_function(load(text), rows, completions)

    return score


def test_a_function_gets_the_keywords_of_trl(score):
    chat = [{"role": "user", "content": "q"}]
    rows = [RewardRow(prompt=chat, columns={"a": [1], "prompts": 0}), RewardRow(prompt="q", columns={"b c": 2})]
    text = f"""
        def f(prompts, completions, completion_ids, log_metric, log_extra, trainer_state, **columns):
            log_metric("name", 1.0)
            log_extra(column="name", values=[1, 2])
            print("a line")
            assert prompts == [{chat}, "q"]
            assert completions == [[{{"role": "assistant", "content": "1"}}], "22"]
            assert completion_ids == [[7, 1], [7, 2]]
            assert columns == {{"a": [[1], None], "b c": [None, 2]}}
            return [True, None]
    """
    assert score(text, rows, COMPLETIONS[:2]) == [1.0, None]


def test_changing_an_input_changes_no_other(score):
    row = RewardRow(columns={"a": [1]})
    assert score("def f(a, **kwargs): return [cell.pop() for cell in a]", [row] * 3) == [1, 1, 1]
    assert row.columns == {"a": [1]}


@pytest.mark.parametrize(
    "text",
    [
        "def f(**kwargs): return (0, 1, 2)",
        "def f(**kwargs): return range(3)",
        "def f(**kwargs): return map(float, '012')",
        "async def f(**kwargs): return [0, 1, 2]",
        "from decimal import Decimal\ndef f(**kwargs): return [Decimal(i) for i in range(3)]",
        "def make(n):\n    return lambda **kwargs: list(range(n))\nf = make(3)",
        "from functools import partial\ndef g(n, **kwargs): return list(range(n))\nf = partial(g, 3)",
        "class F:\n    def __call__(self, **kwargs): return [0, 1, 2]\nf = F()",
    ],
)
def test_other_kinds_of_functions_and_results(score, text):
    assert score(text) == [0.0, 1.0, 2.0]


@pytest.mark.parametrize("result", [np.arange(3), torch.arange(3), [np.False_, np.float16(1), torch.tensor([2.0])]])
def test_arrays_and_their_scalars_are_scores(result):
    assert call_function(lambda **_: result, ROWS, COMPLETIONS) == [0.0, 1.0, 2.0]


@pytest.mark.parametrize(
    ("result", "line", "value"),
    [
        ("[int(a) for a in answer]", 3, "ValueError"),
        ("[eval(a) for a in answer]", 3, "NameError"),
        ("[1 for a in answer if a != 'x']", 2, "2 scores for 3"),
        ("[float('nan') if a == 'x' else 1 for a in answer]", 2, "nan"),
        ("[0, -float('inf'), 0]", 2, "-inf"),
        ("[0, 1e39, 0]", 2, "1e+39"),
        ("[0, 10**400, 0]", 2, "inf"),
        ("[0, '1', 0]", 2, "str"),
        ("[0, [1], 0]", 2, "list"),
    ],
)
def test_a_failure_names_the_file_the_line_and_the_row(score, result, line, value):
    with pytest.raises(RewardError) as caught:
        score(f"unused = 1\ndef f(answer, **kwargs):\n    return {result}")
    for part in (f"rewards.py, line {line})", "train.jsonl, line 2", value):
        assert part in str(caught.value)


@pytest.mark.parametrize("result", ["None", "1.0", "'123'", "{0: 1, 1: 1, 2: 1}"])
def test_a_result_must_be_a_list(score, result):
    with pytest.raises(RewardError, match="not a list"):
        score(f"def f(**kwargs): return {result}")


def test_a_row_that_fails_only_alone_is_not_blamed(score):
    with pytest.raises(RewardError, match="line 3") as caught:
        score("def f(completions, **kwargs):\n    completions[1]\n    1 / 0")
    assert "train.jsonl" not in str(caught.value)


@pytest.mark.parametrize("parameters", ["completions, solution, **kwargs", "completions"])
def test_wrong_parameters_get_the_keywords_and_no_row(score, parameters):
    with pytest.raises(RewardError, match=r"line 1\).*answer, completion_ids, completions, prompts") as caught:
        score(f"def f({parameters}): return []")
    assert "train.jsonl" not in str(caught.value)


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_function_cannot_exit(load, kind):
    with pytest.raises(RewardError, match=r"line 3.*SystemExit"):
        call_function(load(f"import sys\n{kind} f(**kwargs):\n    sys.exit(1)"), ROWS, COMPLETIONS)


@pytest.mark.parametrize("slow", ["time.sleep(60)", "re.match('(a+)+$', 'a' * 60 + 'b')"])
def test_a_slow_function_gets_a_warning_and_can_be_interrupted(load, monkeypatch, slow):
    warnings = []

    class Interrupt(logging.Handler):
        def emit(self, record):
            warnings.append(record.getMessage())
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    function = load(f"import re, time\ndef f(**kwargs):\n    {slow}")
    monkeypatch.setattr(functions, "_SLOW_SECONDS", 0.2)
    monkeypatch.setattr(functions.logger, "handlers", [Interrupt()])
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            call_function(function, ROWS, COMPLETIONS)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert "rewards.py, line 3" in warnings[0]
    assert "train.jsonl, line 1" in warnings[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = 1\ndef f(:", "line 2.*SyntaxError"),
        ("x = 1\nimport no_such_package", "line 2.*no_such_package.*pip install"),
        ("import sys\nsys.exit(0)", "line 2.*__main__"),
        ("x = 1\n1 / 0", "line 2.*ZeroDivisionError"),
        ("f = 1\ndef other(): pass", "'f'.*other"),
    ],
)
def test_a_file_that_cannot_be_imported(load, text, message):
    with pytest.raises(RewardError, match=f"rewards.py.*{message}"):
        load(text)


def test_a_missing_file(tmp_path):
    with pytest.raises(RewardError, match=r"absent\.py"):
        load_function(tmp_path / "absent.py", "f")


def test_a_file_is_imported_once_with_its_siblings(load, tmp_path):
    (tmp_path / "early_sibling.py").write_text("A = 1")
    (tmp_path / "late_sibling.py").write_text("B = 2")
    text = """
        from early_sibling import A
        def f(**kwargs):
            from late_sibling import B
            return [A, B, 0]
    """
    assert load(text) is load(text)
    assert call_function(load(text), ROWS, COMPLETIONS) == [1, 2, 0]


def test_a_file_in_a_package_has_relative_imports(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    folder = tmp_path / "users_recipe" / "tasks"
    folder.mkdir(parents=True)
    (folder.parent / "__init__.py").write_text("A = 1")
    (folder / "__init__.py").write_text("")
    (folder / "rewards.py").write_text("from .. import A\ndef f(**kwargs): return [A] * 3")
    assert call_function(load_function(folder / "rewards.py", "f"), ROWS, COMPLETIONS) == [1, 1, 1]


def test_a_completion_in_an_error_cannot_steer_the_terminal(score):
    with pytest.raises(RewardError) as caught:
        score("def f(completions, **_): raise ValueError(*completions)", ROWS[:1], [Completion(text="\x1b", answer="")])
    assert str(caught.value).isprintable()


def test_a_function_can_use_signals(score):
    body = "signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2)); return [1] * 3"
    assert score(f"import signal\ndef f(**_): {body}") == [1] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "method"), [("pooled_reward.py", "forkserver"), ("verifier.py", "spawn"), ("users_pool/code.py", "spawn")]
)
def test_a_file_can_use_a_process_pool(tmp_path, monkeypatch, file, method):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    (tmp_path / "users_pool").mkdir()
    (tmp_path / "users_pool" / "__init__.py").touch()
    text = f"""
        from concurrent.futures import ProcessPoolExecutor
        from multiprocessing import get_context
        def measure(text):
            return len(text)
        def f(completions, **kwargs):
            with ProcessPoolExecutor(1, get_context({method!r})) as pool:
                return list(pool.map(measure, completions))
    """
    (tmp_path / file).write_text(textwrap.dedent(text))
    assert call_function(load_function(tmp_path / file, "f"), ROWS, COMPLETIONS) == [1, 2, 3]


@pytest.mark.parametrize("order", [("game", "judge"), ("judge", "game")])
def test_a_sibling_imports_no_second_copy_of_a_file(tmp_path, monkeypatch, order):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    prefix = f"first_{order[0]}"
    (tmp_path / f"{prefix}_game.py").write_text("class Game: pass")
    (tmp_path / f"{prefix}_judge.py").write_text(f"from {prefix}_game import Game")
    first, second = (load_function(tmp_path / f"{prefix}_{name}.py", "Game") for name in order)
    assert first is second


def test_a_forked_child_does_not_inherit_the_runs_handler_of_sigterm():
    own_handler = signal.getsignal(signal.SIGTERM)
    with interruptible():
        child = os.fork()
        if not child:
            os._exit(signal.getsignal(signal.SIGTERM) != own_handler)
    assert os.waitpid(child, 0)[1] == 0


def test_a_function_can_pickle_its_keywords(score):
    assert score("import pickle\ndef f(**kwargs): return [bool(pickle.dumps(kwargs))] * 3") == [1] * 3


def test_a_function_and_a_step_each_keep_their_settings_of_torch():
    def read_settings():
        return torch.are_deterministic_algorithms_enabled(), torch.is_grad_enabled(), torch.get_default_dtype()

    def reward(**_):
        seen.append(read_settings())
        torch.set_grad_enabled(False)
        torch.set_default_dtype(torch.float64)
        torch.set_num_threads(2)
        return [0] * 3

    seen = []
    with class_settings(1):  # This block only restores the settings for later tests.
        torch.set_deterministic_debug_mode("default")
        with class_settings(1):
            for _ in range(2):
                call_function(reward, ROWS, COMPLETIONS)
                assert read_settings() == (True, True, torch.float32)
                assert torch.get_num_threads() == 1
    assert seen == [(False, True, torch.float32), (False, False, torch.float64)]


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
@pytest.mark.parametrize("reaction", ["return [0, 0, 0]", "raise ValueError"])
def test_a_bare_except_cannot_swallow_an_interrupt(score, request, name, reaction):
    earlier = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background process ignores SIGINT.
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, earlier))
    text = f"""
        import signal
        def f(**kwargs):
            try:
                signal.raise_signal(signal.{name})
            except:
                {reaction}
    """
    with interruptible(), pytest.raises(KeyboardInterrupt):
        score(text)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.parametrize("place", ["", "def f(**kwargs): ", "async def f(**kwargs): "])
def test_a_base_exception_is_an_ordinary_failure(score, place):
    with pytest.raises(RewardError, match=r"line 2.*TimedOut"):
        score(f"class TimedOut(BaseException): pass\n{place}raise TimedOut")


@pytest.mark.parametrize(
    "text",
    [
        "os.chdir('..')",
        "def f(**kwargs): os.chdir('..'); return [1, 1, 1]",
        "def f(**kwargs): os.mkdir('gone'); os.chdir('gone'); os.rmdir('../gone'); return [1, 1, 1]",
    ],
)
def test_a_function_cannot_move_the_working_directory(score, tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RewardError, match="working directory"):
        score(f"import os\n{text}")
    assert tmp_path.samefile(".")
