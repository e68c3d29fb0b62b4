"""A program imports torch once for itself and its children, unless that would hand them its password."""

import subprocess
import sys
from pathlib import Path

import pytest

from sentinel_market.utils.settings import environment_without_settings

# It skips the slow imports. Only a fork of this program knows the function `preload`.
PROGRAM = """
import types, psutil
from sentinel_market.cli.roles import load_libraries
from sentinel_market.utils import isolation, settings

def preload(*_, **__):
    pass

isolation._preload = preload
settings.hide_secrets()
load_libraries(types.SimpleNamespace(settings=settings.load_settings()))
if psutil.Process().children():
    print(isolation.run_isolated(eval, "__import__('sys').modules['__main__'].preload.__name__", timeout=60))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "is_forked"),
    [
        ({}, True),
        ({"SENTINEL_PASSWORD": "secret"}, False),
        ({"SENTINEL_RPC": "https://node.example/secret"}, False),
        ({"SENTINEL_HOT_KEY": "secret"}, False),
    ],
)
def test_children_are_forks_of_the_program_only_if_it_holds_no_secret(
    variables: dict[str, str], is_forked: bool, tmp_path: Path
) -> None:
    environment = environment_without_settings() | {"SENTINEL_HOME": str(tmp_path)} | variables
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True)
    assert output == ("preload\n" if is_forked else "")
