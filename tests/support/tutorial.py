"""Follow docs/catch-a-cheat.md as its reader does. Its test and `make pictures` both use this."""

import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from sentinel_market.utils.settings import environment_without_settings
from tests.support.pages import Terminal, read_steps

ROOT = Path(__file__).parents[2]
TUTORIAL = ROOT / "docs" / "catch-a-cheat.md"


@contextmanager
def follow_tutorial(folder: Path) -> Iterator[Terminal]:
    """Run the page's commands in an empty folder. Yield before its clean-up, while the network is still up."""
    (folder / ".venv").symlink_to(sys.prefix)
    (folder / "examples").symlink_to(ROOT / "examples")
    environment = environment_without_settings() | {"XDG_CACHE_HOME": str(folder / "cache"), "HF_HUB_OFFLINE": "1"}
    story, clean_up = TUTORIAL.read_text(encoding="utf-8").split("## Clean up")
    with closing(Terminal(folder, environment)) as terminal:
        for step in read_steps(story):
            terminal.perform(step)
        yield terminal
        for step in read_steps(clean_up):
            terminal.perform(step)
