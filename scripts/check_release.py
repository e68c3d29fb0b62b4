"""Check that a tag names this version, and that the changelog dates it: `python -m scripts.check_release TAG`."""

import argparse
import re
import sys
from pathlib import Path

from sentinel_market.utils.version import __version__


def find_problem(tag: str, version: str, changelog: str) -> str | None:
    """Return why a version cannot be released under this tag, or None."""
    if tag != f"v{version}":
        return f"The tag {tag} does not name the package's version: use v{version}."
    newest = changelog.partition("\n## ")[2].partition("\n")[0]
    if not re.fullmatch(rf"{re.escape(version)} \(\d{{4}}-\d\d-\d\d\)", newest):
        return f"The changelog begins with '{newest}': rename that section to '{version} (YYYY-MM-DD)'."
    return None


def main() -> None:
    """Exit with the problem, if there is one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tag")
    changelog = (Path(__file__).parents[1] / "CHANGELOG.md").read_text(encoding="utf-8")
    sys.exit(find_problem(parser.parse_args().tag, __version__, changelog))


if __name__ == "__main__":
    main()
