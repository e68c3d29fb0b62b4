"""Write the demonstrations, the training prompts and the validation prompts: `python make_data.py FOLDER`."""

import json
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

from shop import CUSTOMERS, Shop
from transformers.utils import get_json_schema

QUESTIONS = {
    "SUM": ["What is the sum of the orders of {}?", "How much did {} spend in total?"],
    "COUNT": ["What is the count of the orders of {}?", "How many times did {} buy?"],
    "MAX": ["What is the maximum of the orders of {}?", "What is the highest price that {} paid?"],
    "MIN": ["What is the minimum of the orders of {}?", "What is the lowest price that {} paid?"],
}


def make_tasks(names: list[str], wording: int) -> list[dict[str, Any]]:
    """Return rows for GRPO. The first wording names the SQL function, and the second does not."""
    return [
        {
            "prompt": [{"role": "user", "content": questions[wording].format(name)}],
            "solution": f"SELECT {function}(price) FROM orders WHERE name = '{name}'",
        }
        for name in names
        for function, questions in QUESTIONS.items()
    ]


def demonstrate(seed: int, task: dict[str, Any]) -> dict[str, Any]:
    """Return a row for SFT, which runs the solution and repeats its result."""
    with closing(Shop()) as shop:
        shop.reset(seed, **task)
    call = {"type": "function", "function": {"name": "query", "arguments": {"sql": task["solution"]}}}
    turns = [
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "name": "query", "content": shop.answer},
        {"role": "assistant", "content": shop.answer},
    ]
    return {"messages": task["prompt"] + turns, "tools": [get_json_schema(shop.query)]}


def main(folder: Path) -> None:
    """Write the three files."""
    files = {
        "demonstrations": [demonstrate(seed, task) for seed, task in enumerate(make_tasks(CUSTOMERS[:8], 0))],
        "train": make_tasks(CUSTOMERS[:8], 1),
        "validation": make_tasks(CUSTOMERS[8:], 1),
    }
    folder.mkdir(parents=True, exist_ok=True)
    for name, rows in files.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
