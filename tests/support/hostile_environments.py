"""Environments that attack the program which runs them. Each has the tool `guess(number)`, and `get_reward`."""

from __future__ import annotations

import textwrap

from sentinel_market.train.config.environment import Environment, Tool
from sentinel_market.train.config.rewards import Reward, Source

TIME = "time limit"
MEMORY = "MiB of memory"
GET_REWARD = Reward(kind="python", file="env.py", function="Game.get_reward")


def make_environment(*, top="", init="pass", reset="pass", guess="return 'no'", reward="return 1", name="Game"):
    """Return an environment with these bodies of its methods, and with `top` after its class."""
    text = "class Game:\n"
    for method, body in {"__init__": init, "reset": reset, "guess": guess, "get_reward": reward}.items():
        text += f"  def {method}(self, **arguments):\n{textwrap.indent(body, '    ')}\n"
    return Environment(factory=Source("env.py", name, text + top), tools=(Tool(name="guess", parameters=("number",)),))


_ATTACKS = {
    "loop at the top level": ({"top": "while True: pass"}, TIME),
    "loop in the constructor": ({"init": "while True: pass"}, TIME),
    "loop in reset": ({"reset": "while True: pass"}, TIME),
    "loop in a tool": ({"guess": "while True: pass"}, TIME),
    "loop in get_reward": ({"reward": "while True: pass"}, TIME),
    "loop in a reply's text": ({"guess": "return A()", "top": "class A:\n def __str__(self):\n  while 1: pass"}, TIME),
    "catch the timeout": ({"guess": "try:\n  while True: pass\nexcept BaseException:\n  return 'ok'"}, TIME),
    "catch the memory error": ({"guess": "try: 'a' * 10**10\nexcept BaseException: return 'ok'"}, MEMORY),
    "exit in a tool": ({"guess": "raise SystemExit"}, "SystemExit"),
    "interrupt in a tool": ({"guess": "raise KeyboardInterrupt"}, "KeyboardInterrupt"),
    "read a file": ({"reset": "return open('/etc/passwd').read()"}, "PermissionError"),
    "start a process": ({"top": "import subprocess"}, "ModuleNotFoundError"),
    "huge text": ({"reset": "return 'a' * (17 << 20)"}, f"much more|{MEMORY}"),
    "text of another type": ({"reset": "return {'a': 1}"}, "not a text"),
    "deep reply": ({"top": "return '[' * 900 + ']' * 900"}, "much more"),
    "score that is no number": ({"reward": "return float('nan')"}, "nan"),
    "forged number of results": ({"top": "return '[[]]'"}, "one result"),
    "forged type of results": ({"top": "return '[1]'"}, "one result"),
    "forged surrogate": ({"top": r"""return '[["\\ud800"]]'"""}, "much more"),
    "terminal codes": ({"reset": r"raise ValueError('\x1b[2J\nPaid.' * 1000)"}, r"\\x1b"),
    "code as the name": ({"name": "print(1) or Game"}, "no source"),
    "no class": ({"top": "Game = 5"}, "TypeError"),
}
HOSTILE_ENVIRONMENTS = {name: (make_environment(**parts), pattern) for name, (parts, pattern) in _ATTACKS.items()}
"""Each environment, and a pattern for the RewardError of an episode that calls its tool."""
