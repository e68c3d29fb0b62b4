"""The readable form of an episode, under the templates of real models."""

from __future__ import annotations

from itertools import chain

import pytest

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.tools import detect_tool_format
from sentinel_market.train.evaluation.transcripts import make_transcript
from sentinel_market.train.rewards.replies import render_replies
from testbed.thinking import read_template
from testbed.tool_templates import tokenizer_for, write_call
from tests.unit.train.data.test_tool_format import TOOLS

XML_CALL = "Hm.</think><tool_call>\n<function=f>\n<parameter=n>\n1\n</parameter>\n</function>\n</tool_call>"
HARMONY_CALL = '<|channel|>commentary to=functions.f<|message|>{"n": 1}'


@pytest.mark.parametrize(
    ("template", "call", "answer", "expected"),
    [
        ("qwen3", write_call("f", n=1) * 2, "Done.", ["f(n=1)", "f(n=1)", "-> yes", "-> yes"]),
        ("qwen3_5_think", XML_CALL, "So.</think>Done.", ["f(n=1)", "-> yes"]),
        ("llama3_1", '{"name": "f", "parameters": {"n": 1}}', "Done.", ["f(n=1)", '-> "yes"']),
        ("gptoss", HARMONY_CALL, "<|channel|>final<|message|>Done.", ["f(n=1)", '-> "yes"']),
    ],
    ids=["qwen_json", "qwen_xml", "llama", "harmony"],
)
def test_a_transcript_has_no_text_of_the_template(template: str, call: str, answer: str, expected: list[str]) -> None:
    tokenizer = tokenizer_for(read_template(template))
    encoder = Encoder(tokenizer)
    tool_format = detect_tool_format(encoder, TOOLS, {})
    replies = render_replies([{"name": "f", "content": "yes"}] * expected.count("f(n=1)"), tool_format)
    episode = list(map(encoder.tokenize, [tool_format.after_user, call, "".join(chain(*replies)), answer]))
    sampling = SamplingSection(max_tokens=999, stop_tokens=(encoder.end_id,), rewards=(), tool_format=tool_format)
    transcript = make_transcript(make_vocabulary(tokenizer, len(tokenizer)), [], episode, sampling)
    assert transcript.splitlines() == [*expected, "Done."]
