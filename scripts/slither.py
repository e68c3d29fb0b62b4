"""Runs Slither on the contracts, and compares its findings with the reviewed ones. `make slither` calls this.

Every finding of medium or high impact must be explained in `contracts/slither.toml`, and every entry there must still
be reported. Slither has its own virtual environment. It uses the compiler from npm through `scripts/solc.mjs`.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
ACCEPTED = ROOT / "contracts" / "slither.toml"
IMPORT = re.compile(r'^\s*(?:import|\}).*?"([^"]+)";', re.MULTILINE)
IMPACTS = ("High", "Medium")


def collect_sources() -> dict[str, dict[str, str]]:
    """Return the contracts and all files that they import, as the `sources` of the compiler's standard JSON."""
    paths = (ROOT / "contracts").glob("*/*.sol")
    pending = [str(path.relative_to(ROOT)) for path in paths if path.parent.name != "test"]
    sources: dict[str, dict[str, str]] = {}
    while pending:
        name = pending.pop()
        if name in sources:
            continue
        base = ROOT / "node_modules" if name.startswith("@") else ROOT
        text = (base / name).read_text()
        if name.endswith("/EIP712.sol"):
            # Slither keeps only one inherited `using ... for *`. Pool has one from here, and one from its guard.
            text = text.replace("ShortStrings for *;", "ShortStrings for string; using ShortStrings for ShortString;")
            text = text.replace("    ", " ")  # Slither refuses a source that is longer than its file.
        sources[name] = {"content": text}
        for target in IMPORT.findall(text):
            pending.append(os.path.normpath(Path(name).parent / target) if target.startswith(".") else target)
    return sources


def run_slither(slither: Path) -> list[dict[str, Any]]:
    """Return the findings of all of Slither's detectors."""
    outputs = [
        "abi",
        "evm.bytecode.object",
        "evm.bytecode.sourceMap",
        "evm.deployedBytecode.object",
        "evm.deployedBytecode.sourceMap",
    ]
    settings = {
        "evmVersion": "cancun",
        "optimizer": {"enabled": False},
        "outputSelection": {"*": {"*": outputs, "": ["ast"]}},
    }
    with tempfile.TemporaryDirectory() as folder:
        input_file = Path(folder) / "input.json"
        report_file = Path(folder) / "report.json"
        input_file.write_text(json.dumps({"language": "Solidity", "sources": collect_sources(), "settings": settings}))
        command = [str(slither), str(input_file), "--json", str(report_file), "--filter-paths", "node_modules"]
        command += ["--compile-force-framework", "Solc-json"]
        command += ["--solc", str(ROOT / "scripts" / "solc.mjs"), "--solc-disable-warnings"]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        # Without the IR of one function, Slither misses findings in the whole contract, and still reports success.
        if not report_file.exists() or "Impossible to generate IR" in result.stderr:
            sys.exit(f"slither did not run:\n{result.stdout}{result.stderr}")
        report = json.loads(report_file.read_text())
    if not report["success"]:
        sys.exit(f"slither did not run: {report['error']}")
    return list(report["results"].get("detectors", []))


def name_finding(finding: dict[str, Any]) -> str:
    """Return `detector Contract.function`. This name stays the same when lines move."""
    element = finding["elements"][0] if finding["elements"] else {"name": ""}
    parent = element.get("type_specific_fields", {}).get("parent", {})
    if parent.get("type") in ("contract", "function"):
        return f"{finding['check']} {parent['name']}.{element['name']}"
    return f"{finding['check']} {element['name']}"


def main() -> int:
    findings: dict[str, str] = {}
    for finding in run_slither(Path(sys.argv[1])):
        if finding["impact"] in IMPACTS:
            findings.setdefault(name_finding(finding), finding["description"].strip())
    accepted = {f"{check} {where}" for check, places in tomllib.loads(ACCEPTED.read_text()).items() for where in places}
    for name in sorted(findings.keys() - accepted):
        print(f"new: {name}\n{findings[name]}\n")
    for name in sorted(accepted - findings.keys()):
        print(f"gone: {name}: remove it from {ACCEPTED.relative_to(ROOT)}")
    print(f"{len(findings)} findings, {len(findings.keys() & accepted)} of them explained")
    return 1 if findings.keys() != accepted else 0


if __name__ == "__main__":
    sys.exit(main())
