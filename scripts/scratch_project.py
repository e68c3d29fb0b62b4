"""A scratch copy of the Hardhat project, for the scripts that change or instrument the contracts.

The copy compiles without the optimizer, which takes a third of the time. The build of this checkout stays as it is.
"""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def copy_project(folder: Path) -> None:
    """Copy the contracts and all that their tests need. Node's packages are only linked."""
    shutil.copytree(ROOT / "contracts", folder / "contracts")
    shutil.copytree(ROOT / "tests" / "vectors", folder / "tests" / "vectors")
    shutil.copy(ROOT / "tests" / "mutants" / "hardhat.config.js", folder)
    shutil.copy(ROOT / "package.json", folder)
    (folder / "node_modules").symlink_to(ROOT / "node_modules")


def run_hardhat(folder: Path, *arguments: str, mutant: int = 0) -> subprocess.CompletedProcess[str]:
    """Run Hardhat in a copy, with both output streams in `stdout`. `mutant` switches on one fault, and 0 none."""
    hardhat = ROOT / "node_modules" / "hardhat" / "dist" / "src" / "cli.js"
    environment = os.environ | {"HARDHAT_DISABLE_TELEMETRY": "true", "NO_COLOR": "1", "MUTANT": f"0x{mutant:040x}"}
    return subprocess.run(
        ["node", hardhat, *arguments],
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
