"""Teach a model to call a tool and to answer from its result, with `sentinel_market.tune`.

The model's chat template must render tools and tool calls. SmolLM2's does not, so this example replaces it with
`chat_template.jinja`. A model such as Qwen3 needs no such option.
"""

import os
from pathlib import Path
from typing import Any

from peft import AutoPeftModelForCausalLM
from transformers import AutoTokenizer

import sentinel_market

MODEL = os.environ.get("MODEL", "HuggingFaceTB/SmolLM2-135M-Instruct")
STEPS = int(os.environ.get("STEPS", "20"))
OUT = Path(os.environ.get("OUT", "runs/tool_calls"))
TEMPLATE = Path(__file__).with_name("chat_template.jinja")

PARAMETERS = {"type": "object", "properties": {"item": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "count_stock", "parameters": PARAMETERS}}]
ITEMS = ["bagels", "baguettes", "brownies", "buns", "cookies", "croissants", "muffins", "pies", "rolls", "scones"]
QUESTIONS = ["How many {} are left?", "Do you still have {}?", "Are there any {} today?", "I would like some {}."]


def make_chats() -> list[dict[str, Any]]:
    """Return chats in OpenAI's format. The model learns the assistant's turns, and only reads the others."""
    chats: list[dict[str, Any]] = []
    for item in ITEMS:
        for question in QUESTIONS:
            count = 2 + len(chats)
            call = {"type": "function", "function": {"name": "count_stock", "arguments": {"item": item}}}
            messages = [
                {"role": "user", "content": question.format(item)},
                {"role": "assistant", "tool_calls": [call]},
                {"role": "tool", "content": str(count)},
                {"role": "assistant", "content": f"We have {count} {item}."},
            ]
            chats.append({"tools": TOOLS, "messages": messages})
    return chats


def ask(folder: Path, question: str) -> str:
    """Return the trained model's next turn. The result is an ordinary `peft` adapter."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoPeftModelForCausalLM.from_pretrained(str(folder), dtype="float32")
    messages = [{"role": "user", "content": question}]
    inputs = tokenizer.apply_chat_template(messages, tools=TOOLS, add_generation_prompt=True, return_tensors="pt")
    tokens = model.generate(**inputs, max_new_tokens=48, eos_token_id=tokenizer.eos_token_id)
    prompt_length = inputs["input_ids"].shape[1]
    return tokenizer.decode(tokens[0, prompt_length:], skip_special_tokens=True)


def main() -> None:
    """Train on this machine, and ask about an item that is not in the data."""
    sentinel_market.tune(MODEL, make_chats(), out=OUT / "model", steps=STEPS, batch_size=2, chat_template=str(TEMPLATE))
    print(ask(OUT / "model", "How many pretzels are left?"))


if __name__ == "__main__":
    main()
