"""Do public environments and tools run unchanged, locally and in the sandbox?

Each argument is a Python file that imports one of them from its own project, and defines these names:

    OPTIONS  `environment_factory`, `tools` and `rewards`, as `sentinel_market.tune` takes them
    ROW      a row of the data, with its `prompt` as a text
    CALLS    the model's calls, one for each turn, as pairs of a tool's name and its arguments

The calls are played natively and in the sandbox, and the texts, replies and scores are compared. The control plays
them with other seeds, which must differ if the environment uses `random`. Then a tiny random model, for which each
call is one token, trains with `tune`.
"""

from __future__ import annotations

import argparse
import json
import runpy
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from transformers import AutoModelForCausalLM, LlamaConfig

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.rewards.batches import EnvironmentBatch
from sentinel_market.train.rewards.environments import LoadedEnvironment, load_environment
from sentinel_market.train.rewards.grading import Grader, load_graders
from sentinel_market.train.rewards.inputs import Completion, Message, RewardRow
from sentinel_market.utils.errors import RewardError, UserError

TEMPLATE = (
    "{% if tools %}<|system|>{{ tools | map(attribute='function.name') | join(' ') }}<|end|>{% endif %}"
    "{% for message in messages %}<|{{ 'system' if message.role == 'tool' else message.role }}|>{{ message.content }}"
    "{% for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "<|end|>{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
SEEDS = range(4)


def play(recipe: dict[str, Any], environment: LoadedEnvironment, graders: Sequence[Grader], *, seeds: range) -> Any:
    """Return the texts of `reset`, the chats and the scores of one episode for each seed."""
    columns = dict(recipe["ROW"])
    rows = [RewardRow(prompt=[{"role": "user", "content": columns.pop("prompt")}], columns=columns)] * len(seeds)
    batch = environment.start(rows, seeds)
    texts = batch.reset()
    chats: list[list[Message]] = [[] for _ in seeds]
    for name, arguments in recipe["CALLS"]:
        calls = [{"type": "function", "function": {"name": name, "arguments": arguments}}]
        for index, replies in batch.call(dict.fromkeys(range(len(rows)), calls)).items():
            chats[index] += [{"role": "assistant", "content": "", "tool_calls": calls}, *replies]
    answer = {"role": "assistant", "content": "Done."}
    completions = [Completion(text="Done.", answer="Done.", messages=(*chat, answer)) for chat in chats]
    return texts, chats, [grader.score(rows, completions, environments=batch) for grader in graders]


def compare(recipe: dict[str, Any]) -> None:
    """Print the result of the scripted calls."""
    options = recipe["OPTIONS"]
    environment = load_environment(options.get("environment_factory"), options.get("tools", ()))
    assert environment is not None
    graders = [*load_graders(options.get("rewards", ())), *environment.graders]
    native = play(recipe, environment, graders, seeds=SEEDS)
    _, chats, scores = native
    replies = [str(message["content"]) for chat in chats for message in chat if message["role"] == "tool"]
    errors = [reply for reply in replies if reply.startswith("{'error'")]
    print(f"  native: {len(replies)} replies, {len(errors)} errors {sorted(set(errors))}, scores {scores}")
    untrusted = [Grader(grader.reward) for grader in graders]
    try:
        for label, seeds in (("sandbox", SEEDS), ("control", range(4, 8))):
            sandboxed = play(recipe, LoadedEnvironment(environment.spec), untrusted, seeds=seeds)
            print(f"  {label}: {'equal' if sandboxed == native else 'different'}")
    except RewardError as error:
        print(f"  sandbox: {error}")


def write_model(recipe: dict[str, Any], folder: Path) -> None:
    """Write a model that almost only makes the recipe's calls and ends its turns."""
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = TEMPLATE
    calls = [json.dumps({"name": name, "arguments": arguments}) for name, arguments in recipe["CALLS"]]
    first_call = len(tokenizer)
    tokenizer.add_tokens([f"<tool_call>{call}</tool_call>" for call in dict.fromkeys(calls)])
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = LlamaConfig.from_dict(sizes | {"vocab_size": len(tokenizer), "max_position_embeddings": 8192})
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
    with torch.no_grad():  # A constant feature acts as a bias of the logits.
        model.model.embed_tokens.weight[:, 0] = 1
        model.lm_head.weight[[tokenizer.eos_token_id, *range(first_call, len(tokenizer))], 0] = 2
    model.save_pretrained(folder)


def train(recipe: dict[str, Any], folder: Path, steps: int) -> None:
    """Train the tiny model, and print the number of answered calls."""
    write_model(recipe, folder / "base")
    answer_calls = EnvironmentBatch.call
    counts = []

    def count_calls(batch: EnvironmentBatch, tool_calls: Any) -> Any:
        counts.append(sum(map(len, tool_calls.values())))
        return answer_calls(batch, tool_calls)

    with patch.object(EnvironmentBatch, "call", count_calls):
        sentinel_market.tune(
            folder / "base",
            [recipe["ROW"]] * 8,
            out=folder / "out",
            objective="grpo",
            steps=steps,
            group_size=4,
            batch_size=4,
            held_out=0,
            max_tool_calling_iterations=3,
            **recipe["OPTIONS"],
        )
    print(f"  tune: {steps} steps, {sum(counts)} calls")


def main() -> None:
    """Try each recipe."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("recipes", nargs="+", type=Path)
    parser.add_argument("--steps", type=int, default=3, help="With 0, only the scripted calls are played.")
    args = parser.parse_args()
    for path in args.recipes:
        print(f"recipe: {path.stem}", flush=True)
        recipe = runpy.run_path(str(path))
        try:
            compare(recipe)
            if args.steps:
                with tempfile.TemporaryDirectory() as folder:
                    train(recipe, Path(folder), args.steps)
        except (UserError, RewardError) as error:
            print(f"  failed: {error}")


if __name__ == "__main__":
    main()
