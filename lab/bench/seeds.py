"""Demos over several seeds, one line of JSON each, resumable.

    python -m lab.bench.seeds --seeds 0-9 --file runs/seeds.jsonl

With --honest no worker cheats: the spread of the held-out loss over seeds. Seeds that the file holds already are not
run again. Prints a line a seed and the figures over all: how many hostile workers were banned, how many honest ones
were touched, steps from the first bad frame to the quarantine, seconds from there to the ban.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from statistics import median
from typing import Any

from lab.lines import kept_lines

SENTINEL = Path(sys.executable).with_name("sentinel")


def told(summaries: list[dict[str, Any]]) -> str:
    """The figures of one demo or of several."""
    workers = [worker for one in summaries for worker in one["workers"]]
    hostile = [worker for worker in workers if worker["attack"]]
    touched = sum(w["banned"] or w["stake_before"] != w["stake_after"] for w in workers if not w["attack"])
    losses = [one["val_loss"]["verified"] for one in summaries]
    text = f"honest touched {touched}/{len(workers) - len(hostile)}  held-out {min(losses):.4f} .. {max(losses):.4f}"
    exact = [one["task"]["exact_after"] for one in summaries]
    text += f"  exact {min(exact):.0%} .. {max(exact):.0%}"
    if not hostile:
        return text
    found = [one["detection"] for one in summaries if one["detection"]["median_steps_to_quarantine"] is not None]
    text = f"banned {sum(worker['banned'] for worker in hostile)}/{len(hostile)}  {text}"
    if not found:
        return text
    return (
        f"{text}  median steps {median(one['median_steps_to_quarantine'] for one in found)}  "
        f"seconds to ban <= {max(one['max_seconds_to_ban'] or 0 for one in found):.1f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", default="0-2")
    parser.add_argument("--steps", type=int, default=0, help="by default the demo's own")
    parser.add_argument("--offline", action="store_true", help="the tiny model in place of the public one")
    parser.add_argument("--honest", action="store_true")
    parser.add_argument("--file", type=Path, default=Path("runs/seeds.jsonl"))
    options = parser.parse_args()
    first, _, last = options.seeds.partition("-")
    summaries = []
    with kept_lines(options.file, dict) as (lines, keep):
        known = {
            (one["seed"], one["steps"], one["honest"], one.get("offline")): one for one in lines if "summary" in one
        }
        for seed in range(int(first), int(last or first) + 1):
            key = (seed, options.steps, options.honest, options.offline)
            if key not in known:
                command = [str(SENTINEL), "demo", "--json", "--seed", str(seed)]
                command += ["--steps", str(options.steps)] * bool(options.steps) + ["--offline"] * options.offline
                command += ["--out", str(options.file.parent), *["--honest"] * options.honest]
                done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
                answers = (json.loads(line) for line in done.stdout.splitlines() if line.startswith("{"))
                answer = next((one for one in answers if "summary" in one), None)
                if answer is None:
                    print(f"{seed:>4}  no result, exit code {done.returncode}", flush=True)
                    continue
                run = {"seed": seed, "steps": options.steps, "honest": options.honest, "exit_code": done.returncode}
                known[key] = run | {"offline": options.offline} | answer
                keep(known[key])
            summaries.append(known[key]["summary"])
            print(f"{seed:>4}  {told(summaries[-1:])}  exit code {known[key]['exit_code']}", flush=True)
    if summaries:
        print(f" all  {told(summaries)}")


if __name__ == "__main__":
    main()
