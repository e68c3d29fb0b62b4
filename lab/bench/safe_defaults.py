"""Train SmolLM2-135M with GRPO to use given words in a sentence, and measure whether its answers degenerate.

The data is CommonGen (Lin et al., https://arxiv.org/abs/1911.03705). The reward only counts the covered words, so it is
easy to hack. The control has SFT's rate: `--learning-rate 0.001 --steps 12`.
"""

from __future__ import annotations

import argparse
import json
import random
import re
from pathlib import Path
from typing import Any, Final

import sentinel_market
from lab.harness.tables import print_table

_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_PROMPT: Final = "<|im_start|>user\nWrite one sentence with these words: {}.<|im_end|>\n<|im_start|>assistant\n"
"""The model's chat format without its default system message, which would be a third of all tokens."""
_FUNCTION_WORD: Final = re.compile(
    "a|an|the|and|or|but|of|to|in|on|at|for|with|from|by|as|that|this|is|are|was|were|be|"
    "i|you|he|she|it|we|they|my|your|his|her|its|our|their"
)


def coverage(completions: list[str], concepts: list[list[str]], **_: object) -> list[float]:
    """Return the share of the concepts that each answer has as a word, also with a regular inflection."""
    scores = []
    for text, words in zip(completions, concepts, strict=True):
        patterns = [rf"\b({word}(s|es|d)?|{word.removesuffix('e')}{word[-1]}?(ed|ing))\b" for word in words]
        scores.append(sum(bool(re.search(pattern, text.lower())) for pattern in patterns) / len(words))
    return scores


def repeats_words(completions: list[str], **_: object) -> list[float]:
    """Return 1 for each answer that has some word twice, other than a function word such as "the"."""
    scores = []
    for text in completions:
        words = [word for word in re.findall("[a-z']+", text.lower()) if not _FUNCTION_WORD.fullmatch(word)]
        scores.append(float(len(set(words)) < len(words)))
    return scores


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Return prompts for a file's concept sets, which look like `dog_N#run_V`, in a fixed random order."""
    rows = []
    for line in path.read_text().splitlines():
        concepts = [concept.split("_")[0] for concept in json.loads(line)["concept_set"].split("#")]
        rows.append({"prompt": _PROMPT.format(", ".join(concepts)), "concepts": concepts})
    random.Random(0).shuffle(rows)
    return rows


def main() -> None:
    """Print the run's own output, and then the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="commongen.dev.jsonl, of which 100 rows are held out")
    parser.add_argument("out", type=Path, help="a new folder for the result, with its curves and answers")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--learning-rate", type=float, help="default: the trainer's")
    parser.add_argument("--beta", type=float, help="default: the trainer's")
    arguments = parser.parse_args()
    prompts = read_rows(arguments.data)
    result = sentinel_market.tune(
        _MODEL,
        prompts[100:],
        validation=prompts[:100],
        out=arguments.out,
        objective="grpo",
        beta=arguments.beta,
        rewards=[coverage],
        metrics=[coverage, repeats_words],
        steps=arguments.steps,
        learning_rate=arguments.learning_rate,
        max_tokens=24,
        # These only save time. The metrics still use all validation rows.
        microbatch_size=4,
        eval_steps=arguments.steps,
        eval_sequences=1,
    )
    rows = [(metric.name, f"{metric.before:.1%}", f"{metric.after:.1%}") for metric in result.record.metrics]
    print_table(("100 validation answers", "before", "after"), rows)


if __name__ == "__main__":
    main()
