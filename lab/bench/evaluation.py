"""Compare the answers and the CPU time of `evaluate` with those of batched `generate` in `transformers`.

Both get the same rows, whose prompts vary in length, and decode greedily in fp32 on one thread. The baseline sorts the
prompts by length, so that its batches have little padding. The timing covers loading the model and the tokenizer,
tokenizing, generating and decoding, and for `evaluate` also parsing and scoring. A warm-up on two rows keeps imports,
downloads and the first copy into the model store out of it.
"""

from __future__ import annotations

import argparse
import os
import random
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from lab.harness.tables import print_table
from sentinel_market import evaluate
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from testbed.models import write_model

_Rows = list[dict[str, str]]
_RANDOM_MODEL: Final = {"hidden_size": 192, "intermediate_size": 512, "num_hidden_layers": 4}


def make_rows(count: int, max_terms: int) -> _Rows:
    """Return sums of 2 to `max_terms` numbers, with a short system message in place of a template's long default."""
    generator = random.Random(0)
    rows = []
    for _ in range(count):
        terms = [generator.randrange(100) for _ in range(generator.randint(2, max_terms))]
        rows.append({"system": "Add.", "prompt": "+".join(map(str, terms)), "completion": str(sum(terms))})
    return rows


def answer_with_evaluate(model: str, rows: _Rows, *, max_tokens: int) -> list[list[int]]:
    """Return the token ids of each answer, as a metric of `evaluate` gets them."""
    answers: list[list[int]] = []

    def keep_answers(completion_ids: list[list[int]], **_: object) -> list[float]:
        answers[:] = completion_ids
        return [0.0] * len(answers)

    result = evaluate(model, rows, metrics=["number", keep_answers], max_tokens=max_tokens, device="cpu")
    assert result.scored_rows["number"] == len(rows)
    return answers


def answer_with_transformers(model: str, rows: _Rows, *, max_tokens: int, batch_size: int) -> list[list[int]]:
    """Return the token ids of each answer, with its end token."""
    tokenizer: Any = AutoTokenizer.from_pretrained(model, padding_side="left")
    tokenizer.pad_token = tokenizer.eos_token
    end = tokenizer.eos_token_id
    network: Any = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    chats = [[{"role": "system", "content": row["system"]}, {"role": "user", "content": row["prompt"]}] for row in rows]
    prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True)["input_ids"]
    order = sorted(range(len(rows)), key=lambda index: len(prompts[index]))
    answers: list[list[int]] = [[] for _ in rows]
    for start in range(0, len(rows), batch_size):
        indices = order[start : start + batch_size]
        inputs = tokenizer.pad({"input_ids": [prompts[index] for index in indices]}, return_tensors="pt")
        outputs = network.generate(
            **inputs, max_new_tokens=max_tokens, do_sample=False, eos_token_id=end, pad_token_id=end
        )
        new_tokens = outputs[:, inputs["input_ids"].shape[1] :].tolist()
        for index, tokens in zip(indices, new_tokens, strict=True):
            answers[index] = tokens[: tokens.index(end) + 1] if end in tokens else tokens
    tokenizer.batch_decode(answers)  # A metric needs the texts, so this belongs into the timing.
    return answers


def _measure(answer: Callable[[_Rows], list[list[int]]], rows: _Rows) -> tuple[float, list[list[int]]]:
    answer(rows[:2])
    start = time.process_time()
    answers = answer(rows)
    return time.process_time() - start, answers


def _write_random_model(folder: Path) -> str:
    tokenizer = byte_tokenizer()
    write_model(folder, dtype=torch.bfloat16, changes=_RANDOM_MODEL | {"eos_token_id": tokenizer.eos_token_id})
    tokenizer.save_pretrained(folder)
    return str(folder)


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", nargs="?", help="a chat model on the Hub or in a folder; default: a small random one")
    parser.add_argument("--rows", type=int, default=1319, help="the default is the size of GSM8K's test split")
    parser.add_argument("--max-terms", type=int, default=20, help="the numbers in the longest prompt")
    parser.add_argument("--max-tokens", type=int, default=16)
    parser.add_argument("--batch-size", type=int, default=32, help="of the baseline; evaluate takes 32")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    rows = make_rows(arguments.rows, arguments.max_terms)

    # Both run at the same time on one core, so that a change in the machine's speed affects them alike.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(2, get_context("fork")) as pool:
        model = arguments.model or _write_random_model(Path(folder))
        ours = partial(answer_with_evaluate, model, max_tokens=arguments.max_tokens)
        baseline = partial(
            answer_with_transformers, model, max_tokens=arguments.max_tokens, batch_size=arguments.batch_size
        )
        our_run = pool.submit(_measure, ours, rows)
        baseline_run = pool.submit(_measure, baseline, rows)
        seconds, answers = our_run.result()
        baseline_seconds, expected = baseline_run.result()

    num_equal = sum(answer == other for answer, other in zip(answers, expected, strict=True))
    figures = {
        "equal answers": f"{num_equal:,} of {len(rows):,}",
        "distinct answers": f"{len(set(map(tuple, answers))):,}",
        "evaluate, CPU seconds": f"{seconds:.1f}",
        "generate, CPU seconds": f"{baseline_seconds:.1f}",
        "ratio": f"{seconds / baseline_seconds:.2f}",
    }
    print_table(tuple(figures), [tuple(figures.values())])


if __name__ == "__main__":
    main()
