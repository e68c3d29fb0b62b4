"""Checks the values of declared options with pydantic, and words its errors. See `engine.config.fields`."""

import difflib
import tomllib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import date
from functools import cache
from numbers import Integral
from pathlib import Path
from typing import Any, Final, TypedDict, get_type_hints

from pydantic import TypeAdapter, ValidationError, with_config

from sentinel_market.engine.config.fields import GROUPS, Inheritance
from sentinel_market.engine.config.spec import STRICT
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls, format_problems, hide_keys, quote_value

SYNONYMS: Final = tomllib.loads("""
adam_beta1 = "beta1"
adam_beta2 = "beta2"
adam_epsilon = "eps"
alpha = "lora_alpha"
args = "a keyword for each setting, such as epochs=3"
beta = "beta1 and beta2 for AdamW, and TRL for DPO or GRPO (see docs/use.md#continue-with-trl)"
betas = "beta1 and beta2"
bf16 = "precision"
block_size = "seq_len"
bnb_4bit_quant_type = "quantization"
chat_template_kwargs = "chat_template, with a value such as 'enable_thinking=false'"
chat_template_path = "chat_template"
cutoff_len = "seq_len"
data_parallel_size = "replicas"
data_seed = "seed"
dataset = "data"
dataset_name = "data"
dataset_text_field = "map, with a value such as 'text=COLUMN'"
device_map = "device"
dtype = "precision"
eval_dataset = "validation in training, and data in an evaluation"
eval_interval = "eval_steps"
eval_iters = "eval_sequences, which counts sequences and not batches"
eval_strategy = "eval_steps"
evaluation_strategy = "eval_steps"
fp16 = "precision"
global_batch_size = "batch_size"
grad_clip = "max_grad_norm"
gradient_accumulation_steps = "batch_size for a whole step, and microbatch_size for one pass"
hub_model_id = "`sentinel model push` on the result"
load_in_4bit = "quantization"
lora = "method"
lora_r = "lora_rank"
lora_target = "target_modules"
lora_target_modules = "target_modules"
lr = "learning_rate"
lr_decay_iters = "steps, because the decay ends with the run"
lr_scheduler = "schedule"
lr_scheduler_type = "schedule"
max_completion_length = "max_tokens"
max_epochs = "epochs"
max_iters = "steps"
max_length = "seq_len for a sequence, and max_tokens for an answer"
max_new_tokens = "max_tokens"
max_seq_len = "seq_len"
max_seq_length = "seq_len"
max_steps = "steps"
micro_batch_size = "microbatch_size"
min_lr = "min_learning_rate"
mixed_precision = "precision"
model_name_or_path = "the first argument, which names the model"
model_revision = "revision"
n_epochs = "epochs"
num_epochs = "epochs"
num_stages = "stages"
num_steps = "steps"
num_train_epochs = "epochs"
optim = "optimizer"
optimizers = "optimizer and schedule, which take names"
out_dir = "out"
output = "out"
output_dir = "out"
peft_config = "lora_rank, lora_alpha and target_modules"
per_device_train_batch_size = "batch_size for a whole step, and microbatch_size for one pass"
pipeline_parallel_size = "stages"
processing_class = "a model whose folder has this tokenizer"
push_to_hub = "`sentinel model push` on the result"
qlora = "quantization"
quantization_config = "quantization"
r = "lora_rank"
rank = "lora_rank"
resume_from_checkpoint = "the same out again, sentinel_market.resume or `sentinel job continue`"
run_name = "name"
save_strategy = "save_steps"
sequence_len = "seq_len"
target_parameters = "target_modules"
tokenizer = "a model whose folder has this tokenizer"
torch_compile = "compile"
torch_dtype = "precision"
train_batch_size = "batch_size"
train_dataset = "data"
trainable_token_indices = "trainable_tokens"
use_cpu = "device"
use_peft = "method"
val_set_size = "validation"
warmup_iters = "warmup_steps"
warmup_ratio = "warmup_steps"
""")
"""What to use in place of a name that users know from TRL, `transformers`, `peft`, Axolotl, nanoGPT or a flag."""

SENTENCE: Final = "sentence"
"""The type of a `PydanticCustomError` whose message is shown as it is."""
_NOUNS: Final = {
    "integer": "an integer",
    "number": "a number",
    "string": "a string",
    "boolean": "true or false",
    "array": "a list of strings",
}


class OptionsError(ConfigError):
    """Some options are wrong. `problems` has one sentence for each mistake."""

    def __init__(self, problems: Sequence[str]) -> None:
        self.problems = [escape_controls(hide_keys(problem)) for problem in problems]  # A program may print them.
        super().__init__(format_problems(self.problems))


def refuse(problems: Sequence[str]) -> None:
    """Raise OptionsError if there are any problems."""
    if problems:
        raise OptionsError(problems)


@dataclass(frozen=True, kw_only=True)
class Option:
    """A declared option.

    Attributes:
        default: None if the planner chooses the value. The description then explains the choice.
        group: The heading under which the option is listed.
        schema: The JSON schema of the values other than None.
        flag: The command-line flag. By default it is the name with dashes.
        metavar: The placeholder in the help.
        comma_separated: Whether the flag takes several items with commas between them, and may be repeated.
        once: Whether a repeated flag is a mistake. Otherwise its last value counts.
    """

    name: str
    default: Any
    description: str
    group: str
    schema: Mapping[str, Any]
    flag: str
    inherit: Inheritance = "resolved"
    metavar: str = ""
    comma_separated: bool = False
    once: bool = False

    @property
    def help(self) -> str:
        """The description, with the default if that is a constant."""
        has_default = self.default not in (None, "", ()) and self.default is not False
        has_default &= "Default: " not in self.description
        return f"{self.description} Default: {self.default}." if has_default else self.description

    @property
    def allowed(self) -> str:
        """The allowed values in words, such as "an integer from 1 to 1,024"."""
        schema = self.schema
        if "enum" in schema:
            return f"one of {', '.join(map(str, schema['enum']))}"
        noun = str(schema.get("description") or _NOUNS.get(schema.get("type", ""), "any value"))
        if "maxLength" in schema:
            return f"{noun} of up to {schema['maxLength']:,} characters"
        if "maximum" not in schema:
            return noun
        if "minimum" not in schema:
            return f"{noun} above {schema['exclusiveMinimum']:,} and up to {schema['maximum']:,}"
        return f"{noun} from {schema['minimum']:,} to {schema['maximum']:,}"


@cache
def _get_model(options_class: type) -> TypeAdapter[Any]:
    """Return pydantic's model of any subset of the options. Unlike the class, it adds no defaults."""
    hints = get_type_hints(options_class, include_extras=True)
    subset = TypedDict("subset", hints, total=False)  # type: ignore[misc]
    return TypeAdapter(with_config(STRICT)(subset))


def _collect_options(options_class: type) -> Mapping[str, Option]:
    schemas = _get_model(options_class).json_schema()["properties"]
    options = []
    for field in fields(options_class):
        schema, *_ = schemas[field.name].get("anyOf", [schemas[field.name]])
        details = {"flag": "--" + field.name.replace("_", "-"), **field.metadata}
        options.append(Option(name=field.name, default=field.default, schema=schema, **details))
    options.sort(key=lambda item: GROUPS.index(item.group) if item.group in GROUPS else len(GROUPS))
    return {item.name: item for item in options}


get_options: Final[Callable[[type], Mapping[str, Option]]] = cache(_collect_options)
"""Returns the options of a dataclass by name, in the order of the help."""


def sift_values(
    options_class: type, values: Mapping[str, Any], names: Collection[str] = ()
) -> tuple[dict[str, Any], list[str]]:
    """Return the valid values in their normal form, and a sentence for each mistake in the others.

    Args:
        names: The options that may be given. By default these are all options of the class.
    """
    options = get_options(options_class)
    known = names or options
    problems = [_describe_unknown(name, known) for name in values if name not in known]
    given = {name: value for name, value in values.items() if name in known}
    for name, value in given.items():
        if isinstance(value, Path) and options[name].schema.get("type") == "string":
            given[name] = str(value)
        elif not isinstance(value, bool) and isinstance(value, Integral):  # A sweep may take its values from numpy.
            given[name] = int(value)
    model = _get_model(options_class)
    try:
        return model.validate_python(given), problems
    except ValidationError as error:
        for detail in error.errors():
            name = str(detail["loc"][0])
            given.pop(name, None)
            usual = f"{name} is {quote_value(values[name])}; it must be {options[name].allowed}"
            if detail["type"] == "string_type" and isinstance(detail["input"], int | float | date):
                usual += ", in quotes"  # Without them, TOML and Python read even an address as a number.
            problems.append(detail["msg"] if detail["type"] == SENTENCE else usual)
    return model.validate_python(given), list(dict.fromkeys(problems))  # Each wrong item of a list has its own error.


def validate_values(options_class: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of some options in their normal form. Raises one ConfigError for all that are wrong."""
    valid, problems = sift_values(options_class, values)
    refuse(problems)
    return valid


def _describe_unknown(name: str, known: Collection[str]) -> str:
    """Return a sentence that suggests an entry of `SYNONYMS`, or a similar name."""
    synonym = SYNONYMS.get(name.replace("-", "_"))
    if synonym:
        return f"there is no option {name}; use {synonym}"
    shown = hide_keys(name)[:80]
    similar = difflib.get_close_matches(name, known, cutoff=0.85)
    if similar:
        return f"there is no option {shown}; did you mean {similar[0]}?"
    return f"{shown} is not an option of this run; remove it, or see the help"
