"""Chat templates in the manner of four model families, and a small tokenizer for them.

Each has the habits of its family that matter for a loss mask. Each also marks the assistant's text with ``generation``
blocks, from which ``apply_chat_template`` makes the reference mask. The product gets the template without them.
"""

import re
from functools import cache

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers
from transformers import PreTrainedTokenizerFast

# It adds a system message, and knows neither tools nor reasoning.
_SMOLLM2 = r"""
{%- if messages[0].role != 'system' %}{{ '<|im_start|>system\nYou are small.<|im_end|>\n' }}{% endif %}
{%- for m in messages %}
  {{- '<|im_start|>' ~ m.role ~ '\n' }}
  {%- if m.role == 'assistant' %}{% generation %}{{ m.content ~ '<|im_end|>' }}{% endgeneration %}
  {%- else %}{{ m.content ~ '<|im_end|>' }}{% endif %}
  {{- '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""

# It keeps reasoning only after the last question, and gives the last answer a think block even without reasoning.
_QWEN3 = r"""
{%- if tools %}{{ '<|im_start|>system\nTools: ' ~ tools | tojson ~ '<|im_end|>\n' }}{% endif %}
{%- for m in messages %}
  {%- if m.role == 'assistant' %}
    {%- set pieces = m.content.split('</think>') %}
    {%- set thought = m.reasoning_content or (pieces[0].replace('<think>', '') if pieces | length > 1 else '') %}
    {%- set is_recent = not messages[loop.index:] | selectattr('role', 'eq', 'user') | list %}
    {%- set block = '<think>\n' ~ thought | trim ~ '\n</think>\n\n' if is_recent and (thought or loop.last) else '' %}
    {{- '<|im_start|>assistant\n' }}
    {%- generation %}
      {{- block ~ pieces[-1].lstrip() }}
      {%- for call in m.tool_calls or [] %}{{ '<tool_call>' ~ call.function | tojson ~ '</tool_call>' }}{% endfor %}
      {{- '<|im_end|>' }}
    {%- endgeneration %}
  {%- elif m.role == 'tool' %}{{ '<|im_start|>user\n<tool_response>' ~ m.content ~ '</tool_response><|im_end|>' }}
  {%- else %}{{ '<|im_start|>' ~ m.role ~ '\n' ~ m.content ~ '<|im_end|>' }}{% endif %}
  {{- '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
  {{- '<|im_start|>assistant\n' ~ ('<think>\n\n</think>\n\n' if enable_thinking is false else '') }}
{%- endif %}"""

# It trims messages, quotes results as JSON, takes one call at a time, and drops the text beside a call.
_LLAMA3 = r"""
{%- macro header(role) %}{{ '<|start_header_id|>' ~ role ~ '<|end_header_id|>\n\n' }}{% endmacro %}
{{- bos_token }}
{%- if tools is not none %}{{ header('system') ~ tools | tojson(indent=2) ~ '<|eot_id|>' }}{% endif %}
{%- for m in messages %}
  {{- header('ipython' if m.role == 'tool' else m.role) }}
  {%- if 'tool_calls' in m %}
    {%- if m.tool_calls | length != 1 %}{{ raise_exception('One call at a time') }}{% endif %}
    {%- set call = m.tool_calls[0].function %}
    {%- generation %}{{ {'name': call.name, 'parameters': call.arguments} | tojson ~ '<|eot_id|>' }}{% endgeneration %}
  {%- elif m.role == 'assistant' %}{% generation %}{{ m.content | trim ~ '<|eot_id|>' }}{% endgeneration %}
  {%- else %}{{ (m.content | tojson if m.role == 'tool' else m.content | trim) ~ '<|eot_id|>' }}{% endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ header('assistant') }}{% endif %}"""

# It has no generation prompt, puts the tools before the last question, writes the system message only if that question
# ends the chat, and insists on ids of 9 characters.
_MISTRAL = r"""
{{- bos_token }}
{%- for m in messages %}
  {%- if m.role == 'user' %}
    {%- if tools and not messages[loop.index:] | selectattr('role', 'eq', 'user') | list %}
      {{- '[AVAILABLE_TOOLS]' ~ tools | tojson ~ '[/AVAILABLE_TOOLS]' }}
    {%- endif %}
    {%- set system = messages[0].content ~ '\n\n' if loop.last and messages[0].role == 'system' else '' %}
    {{- '[INST] ' ~ system ~ m.content ~ '[/INST]' }}
  {%- elif m.tool_calls %}
    {%- for call in m.tool_calls if call.id | length != 9 %}{{ raise_exception('An id has 9 characters') }}{% endfor %}
    {%- generation %}{{ '[TOOL_CALLS]' ~ m.tool_calls | tojson ~ eos_token }}{% endgeneration %}
  {%- elif m.role == 'assistant' %}{% generation %}{{ ' ' ~ m.content | trim ~ eos_token }}{% endgeneration %}
  {%- elif m.role == 'tool' %}{{ '[TOOL_RESULTS]' ~ m.tool_call_id ~ ': ' ~ m.content ~ '[/TOOL_RESULTS]' }}
  {%- endif %}
{%- endfor %}"""

MARKED_TEMPLATES = {"smollm2": _SMOLLM2, "qwen3": _QWEN3, "llama3": _LLAMA3, "mistral": _MISTRAL}
_START_AND_END = {
    "smollm2": ("<|im_start|>", "<|im_end|>"),
    "qwen3": (None, "<|im_end|>"),
    "llama3": ("<|begin_of_text|>", "<|end_of_text|>"),
    "mistral": ("<s>", "</s>"),
}
_SPECIAL_TOKENS = {
    "smollm2": ["<|im_start|>", "<|im_end|>", "<|endoftext|>"],
    "qwen3": ["<|im_start|>", "<|im_end|>", "<|endoftext|>"],
    "llama3": ["<|begin_of_text|>", "<|end_of_text|>", "<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"],
    "mistral": ["<s>", "</s>", "[INST]", "[/INST]", "[TOOL_CALLS]", "[TOOL_RESULTS]", "[/TOOL_RESULTS]"],
}
_TRAINING_TEXT = 'What is the time? It is noon.\n\nThe user and the assistant think. {"name": "hours", "shop": 2}\n\n'


@cache
def get_tokenizer(family: str) -> PreTrainedTokenizerFast:
    """Return a shared tokenizer whose tokens span several characters, so that a mask can miss their borders."""
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=400, initial_alphabet=alphabet, show_progress=False)
    backend.train_from_iterator([_TRAINING_TEXT], trainer)
    backend.add_special_tokens([*_SPECIAL_TOKENS[family], "<pad>"])
    start, end = _START_AND_END[family]
    if family in ("llama3", "mistral"):
        special = [(start, backend.token_to_id(start))]
        backend.post_processor = processors.TemplateProcessing(f"{start} $A", special_tokens=special)
    template = re.sub(r"(?<=\{%)(-?) (end)?generation %\}", r"\1 set unused = 0 %}", MARKED_TEMPLATES[family])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token=start, eos_token=end, pad_token="<pad>", chat_template=template
    )
