"""Which models have an untrained end-of-turn token? It downloads a few rows of each head, and no weights.

Usage: python -m lab.bench.untrained_tokens [MODEL ...]
"""

from __future__ import annotations

import argparse
from typing import Final

from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.evaluation.generation import load_tokenizer
from sentinel_market.train.models.base_model import resolve_model
from sentinel_market.train.planning.tokens import is_untrained, measure_twin_distance

MODELS: Final = [
    f"HuggingFaceTB/SmolLM2-{size}{kind}" for size in ("135M", "360M", "1.7B") for kind in ("", "-Instruct")
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=MODELS)
    parser.add_argument("--tokens", nargs="+", default=["<|im_end|>", "<|endoftext|>"])
    arguments = parser.parse_args()
    print("| model | token | distance to the nearest special token | untrained |\n|---|---|---|---|")
    for name in arguments.models:
        model, folder = resolve_model(ModelSection(name=name, method="full"))
        tokenizer = load_tokenizer(folder)
        special_tokens = list(tokenizer.added_tokens_decoder)
        for text in arguments.tokens:
            token = tokenizer.get_vocab()[text]
            distance = measure_twin_distance(model, token, special_tokens)
            verdict = "yes" if is_untrained(model, token, special_tokens) else "no"
            print(f"| {name} | {text} | {distance:.3f} | {verdict} |", flush=True)


if __name__ == "__main__":
    main()
