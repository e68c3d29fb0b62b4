"""Declare an option once, and derive its validation, flag, help and reference entry from the declaration.

An option is a dataclass field whose default is `option(...)`. Its annotation gives its type and its range:

    weight_decay: Annotated[float, Field(ge=0, le=10)] = option(0.1, "AdamW's weight decay.", group=OPTIMIZER)
"""

import dataclasses
import difflib
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Final, Literal, get_type_hints

from pydantic import ConfigDict, TypeAdapter, ValidationError

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import HIDDEN_KEY, KEY_LIKE, decode_text, escape_controls

SYNONYMS: Final = tomllib.loads("""
adam_beta1 = "beta1"
adam_beta2 = "beta2"
adam_epsilon = "eps"
alpha = "lora_alpha"
args = "a keyword for each setting, such as epochs=3"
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

_WITH_GRPO: Final = "with GRPO and DPO", "use TRL's GRPOTrainer or DPOTrainer (see docs/trl.md)"
_WITH_COMMITTEE: Final = "because a job has one verifier", "name that one with --verifier ADDRESS"
_GRPO_OPTIONS: Final = """
    answer_from beta environment environment_factory group_size loss_type mask_truncated_completions
    max_tool_calling_iterations num_generations objective objective_arg objective_args open_tools reply_seconds reward
    reward_funcs reward_weights rewards row scale_rewards temperature tool tools wave_size
"""
REMOVED: Final = {
    **dict.fromkeys(_GRPO_OPTIONS.split(), _WITH_GRPO),
    **dict.fromkeys(["num_verifiers", "threshold", "verifiers"], _WITH_COMMITTEE),
    "round_steps": ("because every round has local steps", "use --local-steps"),
}
"""The options that went, as release 0.29 or TRL names them, each with its reason and its way out."""

# The sections of `--help` and of the reference page.
COMMON: Final = "Common options"
DATA: Final = "Data"
MODEL: Final = "Model and LoRA"
OPTIMIZER: Final = "Optimizer"
EVALUATION: Final = "Evaluation"
COMPUTE: Final = "Device and parallelism"
GROUPS: Final = (COMMON, DATA, MODEL, OPTIMIZER, EVALUATION, COMPUTE)

Inheritance = Literal["fixed", "resolved", "given", "never"]
"""How a continued run inherits an option from the earlier run.

- `resolved`: It inherits the value in the earlier spec, unless the user overrides it.
- `fixed`: It inherits the value in the earlier spec, and the user cannot override it. Only the options in the group
  `DATA` can change, together with the data or the sequence length.
- `given`: It inherits only a value that the user gave, because the default depends on the steps or on the machine.
- `never`: It inherits nothing.
"""

_MAX_FILE_BYTES: Final = 1 << 20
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
        self.problems = [KEY_LIKE.sub(HIDDEN_KEY, problem) for problem in problems]  # A program may print this error.
        super().__init__(format_problems(self.problems))


class Problems:
    """Collects the errors of several checks, so that the user learns of all mistakes at once."""

    def __init__(self) -> None:
        self.sentences: list[str] = []

    @contextmanager
    def collect(self, prefix: str = "") -> Iterator[None]:
        """Keep the sentences of a ConfigError that the block raises, and go on after the block."""
        try:
            yield
        except ConfigError as error:
            sentences = error.problems if isinstance(error, OptionsError) else [str(error)]
            self.sentences += [prefix + sentence for sentence in sentences]

    def raise_if_any(self) -> None:
        """Raise OptionsError if a check has failed."""
        if self.sentences:
            raise OptionsError(self.sentences)


def format_problems(problems: Sequence[str]) -> str:
    """Return a single problem as it is, and several as a list with one line each."""
    if len(problems) == 1:
        return problems[0]
    return "several problems:\n" + "\n".join(f"  - {problem}" for problem in problems)


def option(
    default: Any,
    description: str,
    *,
    group: str,
    inherit: Inheritance = "resolved",
    flag: str = "",
    metavar: str = "",
    comma_separated: bool = False,
    once: bool = False,
) -> Any:
    """Declare a dataclass field as an option.

    Args:
        default: None if the planner chooses the value. The description then explains the choice.
        group: The heading under which the option is listed.
        flag: The command-line flag, if it is not the field's name with dashes.
        metavar: The placeholder in the help.
        comma_separated: Whether the flag takes several items with commas between them, and may be repeated.
        once: Whether a repeated flag is a mistake. Otherwise its last value counts.
    """
    on_command_line = {"flag": flag, "metavar": metavar, "comma_separated": comma_separated, "once": once}
    declaration = {"default": default, "description": description, "group": group, "inherit": inherit}
    metadata = {"option": declaration | on_command_line}
    return dataclasses.field(default=default, metadata=metadata)


@dataclass(frozen=True, kw_only=True)
class Option:
    """A declared option, with the arguments of `option` and a validator for its annotation."""

    name: str
    default: Any
    description: str
    group: str
    inherit: Inheritance
    flag: str
    metavar: str
    comma_separated: bool
    once: bool
    validator: TypeAdapter[Any]

    @cached_property
    def schema(self) -> Mapping[str, Any]:
        """The JSON schema of the values other than None."""
        schema = self.validator.json_schema()
        return dict(schema.get("anyOf", [schema])[0])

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
        if "maximum" not in schema:
            return noun
        if "minimum" not in schema:
            return f"{noun} above {schema['exclusiveMinimum']:,} and up to {schema['maximum']:,}"
        return f"{noun} from {schema['minimum']:,} to {schema['maximum']:,}"

    def validate(self, value: Any) -> Any:
        """Return a value in its normal form. Raises ConfigError with the name, the value and the allowed range."""
        if isinstance(value, Path) and self.schema.get("type") == "string":
            value = str(value)
        try:
            return self.validator.validate_python(value)
        except ValidationError:
            raise ConfigError(escape_controls(f"{self.name} is {value!r:.80}; it must be {self.allowed}")) from None


def get_options(options_class: type) -> Mapping[str, Option]:
    """Return the options of a dataclass by name, in the order of the help."""
    return _collect_options(options_class)


@cache
def _collect_options(options_class: type) -> Mapping[str, Option]:
    hints = get_type_hints(options_class, include_extras=True)
    config = ConfigDict(strict=True, allow_inf_nan=False)
    options = []
    for field in dataclasses.fields(options_class):
        declaration = dict(field.metadata["option"])
        declaration["flag"] = declaration["flag"] or "--" + field.name.replace("_", "-")
        validator = TypeAdapter(hints[field.name], config=config)
        options.append(Option(name=field.name, validator=validator, **declaration))
    options.sort(key=lambda item: GROUPS.index(item.group) if item.group in GROUPS else len(GROUPS))
    return {item.name: item for item in options}


def validate_values(
    options_class: type, values: Mapping[str, Any], names: Collection[str] | None = None
) -> dict[str, Any]:
    """Return the values of some options in their normal form.

    Args:
        names: The options that may be given. By default these are all options of the class.

    Raises:
        OptionsError: Some names or values are wrong. The message names all of them.
    """
    options = get_options(options_class)
    known = options.keys() if names is None else names
    problems = Problems()
    valid = {}
    removed = []
    for name, value in values.items():
        if name in known:
            with problems.collect():
                valid[name] = options[name].validate(value)
        elif name.replace("-", "_") in REMOVED:
            removed.append(name)
        else:
            problems.sentences.append(_describe_unknown(name, known))
    problems.sentences += describe_removed(removed)
    problems.raise_if_any()
    return valid


def describe_removed(names: Sequence[str]) -> list[str]:
    """Return a sentence for each reason among some options of `REMOVED`, spelled as the user has given them."""
    groups: dict[tuple[str, str], list[str]] = {}
    for name in names:
        groups.setdefault(REMOVED[name.lstrip("-").replace("-", "_")], []).append(name)
    sentences = []
    for (reason, way_out), group in groups.items():
        verb, pronoun = ("was", "it") if len(group) == 1 else ("were", "them")
        removal = f"{', '.join(group)} {verb} removed after release 0.29, {reason}"
        sentences.append(f"{removal}; leave {pronoun} out, or {way_out}")
    return sentences


def _describe_unknown(name: str, known: Collection[str]) -> str:
    """Return a sentence that suggests an entry of `SYNONYMS`, or a similar name."""
    synonym = SYNONYMS.get(name.replace("-", "_"))
    if synonym:
        return f"there is no option {name}; use {synonym}"
    shown = escape_controls(name[:80])
    similar = difflib.get_close_matches(name, known, cutoff=0.85)
    if similar:
        return f"there is no option {shown}; did you mean {similar[0]}?"
    return f"{shown} is not an option of this run; remove it, or see the help"


def read_config(path: Path, options_class: type) -> dict[str, Any]:
    """Read the values of some options from the top-level keys of a TOML file.

    Raises:
        ConfigError: The file cannot be read, or has unknown keys or wrong values. The message names all of them.
    """
    problems = Problems()
    values = {}
    for name, value in _read_toml(path).items():
        if isinstance(value, dict) and name not in {*get_options(options_class), *SYNONYMS, *REMOVED}:
            table = escape_controls(name[:80])
            problems.sentences.append(f"{path} has the table [{table}]; write all options at the top, without tables")
        else:
            values[name] = value
    with problems.collect(prefix=f"in {path}, "):
        values = validate_values(options_class, values)
    problems.raise_if_any()
    return values


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise ConfigError(f"{path} is too large for a config file; pass a TOML file")
        return tomllib.loads(decode_text(content))
    except OSError as error:
        raise ConfigError(f"cannot read {path} ({error.strerror}); pass a TOML file") from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not UTF-8 text at byte {error.start}; save it as UTF-8") from None
    except (ValueError, RecursionError) as error:
        problem = f"{error!s:.200}"
        if isinstance(error, tomllib.TOMLDecodeError):  # The cause may be invisible, as a no-break space is.
            problem += f", before {error.doc[error.pos :]!r:.30}"
        raise ConfigError(escape_controls(f"{path} is not TOML ({problem}); write lines like steps = 9")) from None
