"""Does the `math` reward agree with math-verify, and does it refuse answers with a changed number?"""

from __future__ import annotations

import argparse
import importlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sentinel_market.train.config.rewards import parse_reward
from sentinel_market.train.rewards.builtin import check_reference, score_builtin
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.train.rewards.latex import unbox


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Return the rows of a JSON Lines file."""
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def is_rewarded(answer: str, reference: str, kind: str = "math") -> bool:
    """Return whether a built-in reward accepts a reference, and gives an answer the full score."""
    reward, completion = parse_reward(kind), Completion(text=answer, answer=answer)
    return not check_reference(reward, reference) and score_builtin(reward, completion, [reference]) == 1


def change_numbers(answer: str) -> Iterator[str]:
    """Yield boxed copies of an answer, each with one digit changed or added."""
    for digit in re.finditer(r"\d", answer):
        for other in (str((int(digit[0]) + 1) % 10), digit[0] + "7"):
            yield rf"\boxed{{{answer[: digit.start()]}{other}{answer[digit.end() :]}}}"


def main() -> None:
    """Print the three results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("completions", type=Path, help="math_cot_100.jsonl of QwenLM/Qwen2.5-Math")
    parser.add_argument("math500", type=Path, help="MATH-500, with the worked solutions in `answer`")
    parser.add_argument("gsm8k", type=Path, help="GSM8K")
    paths = parser.parse_args()

    oracle = importlib.import_module("math_verify")  # It is no dependency of this project.
    pairs = [(answer, row["solution"]) for row in read_rows(paths.completions) for answer in row["code"]]
    verdicts = [oracle.verify(oracle.parse(reference), oracle.parse(answer)) for answer, reference in pairs]
    num_equal = sum(is_rewarded(*pair) == verdict for pair, verdict in zip(pairs, verdicts, strict=True))
    print(f"{num_equal} of {len(pairs)} verdicts are those of math-verify, which accepts {sum(verdicts)}")

    solutions = [row["answer"] for row in read_rows(paths.math500)]
    print(f"MATH-500: {sum(is_rewarded(text, text) for text in solutions)} of {len(solutions)} references score")
    changed = [(answer, text) for text in solutions for answer in change_numbers(unbox(text))]
    paid = [f"{answer} for {unbox(text)}" for answer, text in changed if is_rewarded(answer, text)]
    print(f"MATH-500: {len(paid)} of {len(changed)} changed answers score", *paid, sep="\n  ")

    solutions = [row["answer"] for row in read_rows(paths.gsm8k)]
    for kind in ("number", "math"):
        num_right = sum(is_rewarded(rf"So \boxed{{{text.split()[-1]}}}.", text, kind) for text in solutions)
        num_same = sum(is_rewarded(text, text, kind) for text in solutions)
        print(f"GSM8K, {kind}: {num_same} references and {num_right} boxed answers of {len(solutions)} score")


if __name__ == "__main__":
    main()
