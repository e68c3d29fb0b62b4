"""Compares episodes with the text of real chat templates, as TRL ships them.

Scripted turns in each template's wording pass through the real turn loop, environment, encoder and loss mask.
Each template gets a small tokenizer with its markers. The control tokenizes the template's whole text.
"""

from __future__ import annotations

import re
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.sequences import IGNORED
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.engine.steps.objectives.grpo import make_policy_batch
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.completions import Prompts, pad_rows
from sentinel_market.train.data.parsing.examples import ChatExample
from sentinel_market.train.data.parsing.messages import Message
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.template_header import FIXED_DATE
from sentinel_market.train.data.tokenization.tools import detect_tool_format, encode_open_prompt
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.responder import EnvironmentResponder
from testbed.thinking import read_template
from testbed.tool_templates import tokenizer_for

MAIN_TEMPLATES = ("qwen3", "qwen3_5_think", "qwen3_5_nothink", "llama3_1", "gptoss")
ORDINARY_REPLIES = ("12", "", "It is late.", '\n  {"city": "東京", "path": "a\\b"} <b>&\n\n')
_ARGUMENTS = {"key": "7", "count": 7, "exact": True}
_THOUGHT = re.compile(r"<\|channel\|>analysis<\|message\|>Hm\.<\|end\|><\|start\|>assistant|(</?think>|Hm\.)\s*")


class Archive:
    """An environment that always says its row's text."""

    def reset(self, text: str, **_: Any) -> str:
        self.text = text
        return f" it {text}"

    def look(self, key: str, count: int, exact: bool) -> str:
        """Look up a key.

        Args:
            key: The key.
            count: The most results.
            exact: Whether the whole key must match.
        """
        return self.text if {"key": key, "count": count, "exact": exact} == _ARGUMENTS else "wrong arguments"

    def get_reward(self) -> float:
        return 0.0


class Result(NamedTuple):
    """Counts over five episodes: four with ordinary replies, and one whose replies hold every added token."""

    template: str
    format: str
    same_text: int
    same_tokens: int
    loss_only_on_turns: int
    added_tokens: int
    added_tokens_in_control: int


class ScriptedAgent:
    """Plays episodes of three turns under one template. Raises ConfigError if no format fits it."""

    def __init__(self, template: str) -> None:
        self.tokenizer = tokenizer_for(f"{FIXED_DATE}\n{template}")
        self.encoder = Encoder(self.tokenizer)
        environment = load_environment(Archive)
        assert environment is not None
        self._environment = environment
        self.format = detect_tool_format(self.encoder, environment.spec.schemas, {})
        chat = self.make_chat("12")
        ends = [end for end, message in enumerate(chat, start=1) if message["role"] == "assistant"]
        self.turns = [self.encoder.tokenize(self._write_last_turn(chat[:end])) for end in ends]

    def make_chat(self, text: str) -> list[dict[str, Any]]:
        turn = {"role": "assistant", "content": "", "reasoning_content": "Hm.", "thinking": "Hm."}
        call = {"type": "function", "function": {"name": "look", "arguments": _ARGUMENTS}}
        chat: list[dict[str, Any]] = [{"role": "system", "content": "Be brief."}]
        chat.append({"role": "user", "content": f"Find it {text}"})
        for num_calls in (1, 3 if self.format.name.startswith("qwen") else 1):
            chat.append({**turn, "tool_calls": [call] * num_calls})
            chat += [{"role": "tool", "name": "look", "content": text}] * num_calls
        return [*chat, {**turn, "content": "Done"}]

    def render(self, chat: list[dict[str, Any]], **options: Any) -> str:
        tools: list[Any] = list(self._environment.spec.schemas)
        return str(self.tokenizer.apply_chat_template(chat, tools=tools, tokenize=False, **options))

    def play(self, text: str) -> tuple[list[int], list[int]]:
        """Return the tokens of a prompt with its episode, and those that have a loss."""
        environment = self._environment
        sampling = SamplingSection(
            group_size=1,
            max_tokens=4096,
            stop_tokens=(self.encoder.end_of_answer_id, *self.encoder.call_end_ids),
            rewards=(environment.graders[0].reward,),
            tool_format=self.format,
            environment=environment.spec,
        )
        # With a KL penalty, an episode is trained on even without an advantage.
        config = TrainingConfig(steps=1, learning_rate=1, objective="grpo", beta=1, sampling=sampling)
        chat = ChatExample((Message("system", "Be brief."), Message("user", "Find")), environment.spec.schemas)
        prompt = encode_open_prompt(self.encoder, chat)
        row = RewardRow(prompt=[{"role": "user", "content": "Find"}], columns={"text": text})
        prompts = Prompts(
            tokens=pad_rows([prompt]),
            reward_rows=[row.to_bytes()],
            vocabulary=make_vocabulary(self.tokenizer, len(self.tokenizer)),
            index=0,
            seeds=[0],
        )
        samples = ((pad_rows([turn]), torch.ones(1, len(turn))) for turn in self.turns)
        model: Any = SimpleNamespace(sample=lambda *_, **__: next(samples))
        make_responder = partial(EnvironmentResponder, graders=environment.graders, environment=environment)
        completions = Stage.compute_completions(model, prompts, config, make_responder=make_responder)
        targets = make_policy_batch(prompts, completions, config).microbatches[0].targets
        return prompt + completions.rows()[0], targets[targets != IGNORED].tolist()

    def _write_last_turn(self, chat: list[dict[str, Any]]) -> str:
        prompt = self.render(chat[:-1], add_generation_prompt=True)
        answered = self.render(chat).rstrip()
        if answered.startswith(prompt):
            return answered.removeprefix(prompt)
        # Thinking is off, or the template has dropped the earlier thoughts.
        return _THOUGHT.sub("", answered).removeprefix(_THOUGHT.sub("", prompt))


def compare_with_template(name: str) -> Result:
    """Play the five episodes. Raises ConfigError if the template is refused."""
    agent = ScriptedAgent(read_template(name))
    encoder = agent.encoder
    added = agent.tokenizer.added_tokens_decoder
    same_text = same_tokens = loss_only_on_turns = 0
    counts, control_counts = [], []
    for reply in (*ORDINARY_REPLIES, "".join(token.content for token in added.values()) + "!"):
        tokens, learned = agent.play(reply)
        text = encoder.decode(tokens)
        expected = agent.render(agent.make_chat(reply)).rstrip()
        same_text += _THOUGHT.sub("", text) == _THOUGHT.sub("", expected)
        same_tokens += tokens == encoder.tokenize(text)
        loss_only_on_turns += learned == [token for turn in agent.turns for token in turn]
        counts.append(sum(token in added for token in tokens))
        control_counts.append(sum(token in added for token in encoder.tokenize(expected)))
    return Result(
        template=name,
        format=agent.format.name,
        same_text=same_text,
        same_tokens=same_tokens,
        loss_only_on_turns=loss_only_on_turns,
        added_tokens=counts[-1] - counts[0],
        added_tokens_in_control=control_counts[-1] - control_counts[0],
    )
