"""Run the tutorial "Catch a cheat", and save screenshots of its web page in docs/images. This needs Chromium."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.tutorial import ROOT, follow_tutorial


def main() -> None:
    chromium = shutil.which("chromium")
    if chromium is None:
        sys.exit("chromium is not on the PATH; on Debian: apt-get install chromium")
    print("Following docs/catch-a-cheat.md, which takes some minutes ...", flush=True)
    with tempfile.TemporaryDirectory() as folder, follow_tutorial(Path(folder)) as terminal:
        print(terminal.read_output("sentinel tune"))  # The page quotes this run beside its pictures.
        command = ["node", str(ROOT / "scripts" / "pictures.mjs"), chromium, terminal.page_url]
        subprocess.run(command, cwd=ROOT / "docs" / "images", check=True)


if __name__ == "__main__":
    main()
