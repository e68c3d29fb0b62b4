"""Checks that the built Python reference has a heading and a signature for each function of `sentinel_market`.

`make docs` runs it on the site's folder, because mkdocs leaves both out without a warning.
"""

import inspect
import re
import sys
from pathlib import Path

import sentinel_market


def main() -> None:
    """Exit with the names of the functions that lack a heading or a signature."""
    page = Path(sys.argv[1]) / "reference" / "python" / "index.html"
    html = page.read_text(encoding="utf-8")
    missing = []
    for name in sentinel_market.__all__:
        function = getattr(sentinel_market, name)
        if not inspect.isfunction(function):
            continue
        _, _, after_heading = html.partition(f'<h2 id="sentinel_market.{name}"')
        section, _, _ = after_heading.partition("<h2")
        text = re.sub(r"<[^>]*>|\s", "", section)
        first_parameter, *_ = inspect.signature(function).parameters
        if f"{name}({first_parameter}:" not in text:
            missing.append(name)
    if missing:
        sys.exit(f"{page} has no heading or no signature for {', '.join(missing)}; see mkdocstrings in mkdocs.yml.")


if __name__ == "__main__":
    main()
