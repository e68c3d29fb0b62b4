"""Slither over the contracts, held to what was looked at: ``make slither``.

Every finding of medium impact or more has to stand in ``contracts/slither.toml`` with a reason why it is none, and
whatever stands there has to be found still. Slither lives in a virtual environment of its own; the compiler is the npm
one of the lock file, behind ``scripts/solc.mjs``.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
ACCEPTED = ROOT / "contracts" / "slither.toml"
IMPORT = re.compile(r'^\s*(?:import|\}).*?"([^"]+)";', re.MULTILINE)
IMPACTS = ("High", "Medium")


def sources() -> dict[str, dict[str, str]]:
    """The contracts and all that they import, by the name under which it is imported."""
    waiting = [str(path.relative_to(ROOT)) for path in (ROOT / "contracts").glob("*.sol")]
    found: dict[str, dict[str, str]] = {}
    while waiting:
        name = waiting.pop()
        if name in found:
            continue
        text = ((ROOT / "node_modules" if name.startswith("@") else ROOT) / name).read_text()
        found[name] = {"content": text}
        for target in IMPORT.findall(text):
            waiting.append(os.path.normpath(Path(name).parent / target) if target.startswith(".") else target)
    return found


def analyse(slither: Path) -> list[dict[str, object]]:
    """Slither's findings."""
    outputs = [
        "abi",
        *(f"evm.{code}.{part}" for code in ("bytecode", "deployedBytecode") for part in ("object", "sourceMap")),
    ]
    settings = {
        "evmVersion": "cancun",
        "optimizer": {"enabled": False},
        "outputSelection": {"*": {"*": outputs, "": ["ast"]}},
    }
    with tempfile.TemporaryDirectory() as folder:
        given, told = Path(folder) / "input.json", Path(folder) / "found.json"
        given.write_text(json.dumps({"language": "Solidity", "sources": sources(), "settings": settings}))
        command = [
            str(slither),
            str(given),
            "--compile-force-framework",
            "Solc-json",
            "--solc",
            str(ROOT / "scripts" / "solc.mjs"),
        ]
        command += ["--solc-disable-warnings", "--filter-paths", "node_modules", "--json", str(told)]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        if not told.exists():
            sys.exit(f"slither did not run:\n{done.stdout}{done.stderr}")
        answer = json.loads(told.read_text())
    if not answer["success"]:
        sys.exit(f"slither did not run: {answer['error']}")
    return list(answer["results"].get("detectors", []))


def name_of(finding: dict[str, object]) -> str:
    """``detector Contract.function``: what stays when lines move."""
    elements = finding["elements"]
    assert isinstance(elements, list)
    first = elements[0] if elements else {"name": "", "type_specific_fields": {}}
    parent = first.get("type_specific_fields", {}).get("parent", {})
    owner = parent.get("name", "") if parent.get("type") in ("contract", "function") else ""
    return f"{finding['check']} {owner + '.' if owner else ''}{first['name']}"


def main() -> int:
    found: dict[str, str] = {}
    for finding in analyse(Path(sys.argv[1])):
        if finding["impact"] in IMPACTS:
            found.setdefault(name_of(finding), str(finding["description"]).strip())
    accepted = {f"{check} {where}" for check, places in tomllib.loads(ACCEPTED.read_text()).items() for where in places}
    for name in sorted(found.keys() - accepted):
        print(f"new: {name}\n{found[name]}\n")
    for name in sorted(accepted - found.keys()):
        print(f"gone: {name}: take it out of {ACCEPTED.relative_to(ROOT)}")
    print(f"{len(found)} findings, {len(found.keys() & accepted)} of them explained")
    return 1 if found.keys() != accepted else 0


if __name__ == "__main__":
    sys.exit(main())
