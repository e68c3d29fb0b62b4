"""The options of a training run, as a user gives them in Python, as flags, or in a TOML file."""

import codecs
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, WithJsonSchema
from pydantic_core import PydanticCustomError

from sentinel_market.engine.config import spec
from sentinel_market.engine.config.boundaries import ActivationBits
from sentinel_market.engine.config.fields import COMMON, COMPUTE, DATA, EVALUATION, MODEL, OPTIMIZER, option
from sentinel_market.train.metrics import parse_metric
from sentinel_market.train.validation import SENTENCE, get_options, refuse, validate_values
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import quote_value

NATIVE: Final = "native"
PORTABLE: Final = "portable"
LENGTH_OPTIONS: Final = ("steps", "epochs", "tokens")
"""The options that say how long a run trains."""

# The options that are not compared when a run resumes. See `TrainOptions.result_values`.
_NOT_IN_RESULT: Final = (
    # The digest of the tokenized data already covers these options.
    *("data_weights", "validation", "map", "prompt", "completion", "encoding", "chat_template"),
    # These options concern only the machine or the metrics.
    *("microbatch_size", "compute_class", "compile", "device", "metrics", "metric_examples"),
    # Neither a permission nor keeping checkpoints changes a step.
    "allow_other_base",
    "save_steps",
    "save_total_limit",
)
EVALUATE_OPTIONS: Final = {
    "tokens": "Measure the loss only on the first target tokens, such as 500K. Default: all of the data.",
    "seq_len": "Truncate examples and split texts at this length. Default: examples stay whole, and texts are split as "
    "in training, or at 2,048.",
    "map": "Column mapping, such as prompt=question,completion=answer. Default: as in a result's run, or detected.",
    "prompt": "Template that builds the prompt from any columns. Default: as in a result's run.",
    "completion": "Template that builds the completion from any columns. Default: as in a result's run.",
    "encoding": "Encoding of the data's files, such as cp1252. Default: UTF-8, or as in a result's run for its data.",
    "metrics": "Task metric to measure instead of the loss, on greedy answers: exact, contains, number or json.",
    "metric_examples": "Score a random sample of this many rows. Default: all rows.",
    "seed": "Seed for the sample of --metric-examples.",
    "max_tokens": "Maximum length of an answer. Default: based on the references.",
    "chat_template": "",
    "device": "PyTorch device, such as cpu, cuda:1 or mps. Default: cuda, if available.",
}
"""The options of `sentinel evaluate`, each with its description if that differs from the one for training."""

_EXPONENTS: Final = str.maketrans({"K": "e3", "M": "e6", "B": "e9", "T": "e12"})
"""Turns a count such as "1.5B" into "1.5e9"."""
_NO_FRACTION: Final = "is not a valid fraction; pass a value such as 0.1 or 0, or a file"
_NUMBER: Final = re.compile(r"-?(\d+\.?\d*|\.\d+)(e-?\d+)? ?%?", re.ASCII)


def _wrap_single_item(value: object) -> object:
    """Let one string stand for a list with that item."""
    if isinstance(value, str):
        return (value,)
    return value


def _refuse_boolean(value: object) -> object:
    """Keep `True` from passing for the choice 1, which even a strict `Literal` allows."""
    if isinstance(value, bool):
        raise ValueError
    return value


def _check_metric(metric: str) -> str:
    try:
        parse_metric(metric)
    except ConfigError as error:
        raise PydanticCustomError(SENTENCE, "{text}", {"text": str(error)}) from None
    return metric


def _normalize_encoding(name: str) -> str:
    """Return the standard name of a text encoding, or "" for the default."""
    try:
        b"a".decode(name or "utf-8", "ignore")  # Unlike `lookup`, this refuses codecs such as base64.
    except LookupError:
        raise ValueError from None
    return name and codecs.lookup(name).name


_MaxTokens = Annotated[int, Field(ge=1, le=8192)]
_TokenCount = Annotated[
    int,
    Field(ge=1, le=10**15, strict=False),  # Without strictness, a whole float becomes an integer.
    BeforeValidator(lambda value: float(str(value).upper().translate(_EXPONENTS))),
    WithJsonSchema({"description": "a whole number from 1 to 1000T, such as 500K, 20M, 1.5B or 1e9"}),
]
# A weight is not strict, because the command line gives it as a string.
_Weights = Annotated[
    Sequence[Annotated[float, Field(ge=1e-9, le=1e15, strict=False)]], Field(description="a list of positive numbers")
]
_Names = Annotated[Sequence[str], BeforeValidator(_wrap_single_item)]
_Metrics = Annotated[Sequence[Annotated[str, AfterValidator(_check_metric)]], BeforeValidator(_wrap_single_item)]
_Encoding = Annotated[
    str, AfterValidator(_normalize_encoding), Field(description="an encoding such as cp1252, gbk or utf-16-le")
]


@dataclass(frozen=True, kw_only=True)
class TrainOptions(spec.Hyperparameters):
    """The options of the trainer. The planner chooses each value that is None, to suit model, data and machine.

    docs/reference/options.md lists them.

    Raises:
        ConfigError: A value has the wrong type, is out of range, or contradicts another.
    """

    epochs: Annotated[float, Field(gt=0, le=1_000_000)] | None = option(
        None, "Number of training epochs. Default: 3, and 1 for text from scratch.", group=COMMON, inherit="never"
    )
    steps: spec.Steps | None = option(
        None,
        "Number of steps of all replicas together, which overrides the epochs. A job rounds it up to whole updates.",
        group=COMMON,
        inherit="never",
    )
    tokens: _TokenCount | None = option(
        None,
        "Number of tokens to train on, such as 500M or 10B, instead of steps or epochs.",
        group=COMMON,
        inherit="never",
        metavar="COUNT",
    )
    batch_size: Annotated[int, Field(ge=1, le=1_000_000)] | None = option(
        None,
        "Examples per step, or sequences in training from scratch. Default: about 8, and more on a GPU.",
        group=COMMON,
    )
    learning_rate: spec.LearningRate | None = option(
        None, "Peak learning rate. Default: based on the model's width, method and optimizer.", group=COMMON
    )
    seed: spec.Seed = option(0, "Seed for weight initialization and data shuffling.", group=COMMON, inherit="fixed")
    name: spec.RunName | None = option(
        None, "Name of the run, and of its default output directory. Default: MODEL-tuned.", group=COMMON
    )

    data_weights: _Weights = option(
        (),
        "Relative share of the tokens for each source, such as 3,1. Default: equal shares of all that have rows.",
        group=DATA,
        inherit="fixed",
        metavar="WEIGHT",
        comma_separated=True,
    )
    map: str = option(
        "",
        "Column mapping, such as prompt=question,completion=answer or ignore=label. Default: detected.",
        group=DATA,
        inherit="fixed",
        metavar="ROLE=COLUMN",
        comma_separated=True,
    )
    prompt: str = option(
        "",
        r"Template that builds the prompt from any columns, such as '{story}\n{question}'.",
        group=DATA,
        inherit="fixed",
        metavar="TEMPLATE",
    )
    completion: str = option(
        "",
        "Template that builds the completion from any columns, such as '{answer.text}'.",
        group=DATA,
        inherit="fixed",
        metavar="TEMPLATE",
    )
    encoding: _Encoding = option(
        "",
        "Encoding of the data's files, such as cp1252 for Excel's CSV on Windows. Default: UTF-8.",
        group=DATA,
        inherit="fixed",
        metavar="NAME",
    )
    validation: Any = option(
        "",
        "Validation set, or a fraction of the data such as 0.1 or 0. Default: the data's own split, or 5 %.",
        group=DATA,
        inherit="fixed",
        metavar="DATA|FRACTION",
    )
    chat_template: str = option(
        "",
        "Jinja chat template to use instead of the model's. none trains on raw text, fold-system moves the system "
        "message into the first user message, and enable_thinking=false sets an argument of the template.",
        group=DATA,
        inherit="fixed",
        metavar="FILE|none|fold-system|NAME=VALUE",
    )
    seq_len: spec.SeqLen | None = option(
        None,
        "Sequence length in tokens. Default: based on the data, and for text from scratch the model's, up to 8,192.",
        group=DATA,
        inherit="fixed",
    )

    revision: str | None = option(
        None, "Branch, tag or commit of the model on the Hub. Default: the latest.", group=MODEL, inherit="fixed"
    )
    adapter: str | None = option(
        None,
        "LoRA adapter to start from: a directory, a Hub repository (NAME@REVISION), or the number of a job. It sets "
        "the LoRA options.",
        group=MODEL,
        inherit="fixed",
        metavar="ADAPTER",
    )
    allow_other_base: bool = option(
        False,
        "Accept an --adapter that was trained on other base weights.",
        group=MODEL,
        inherit="fixed",
    )
    method: spec.Method | None = option(
        None,
        "Train a LoRA adapter or all weights. Default: lora, and full for a model without weights.",
        group=MODEL,
        inherit="fixed",
    )
    quantization: Literal["none", "nf4"] | None = option(
        None,
        "nf4 quantizes the frozen base model to 4 bits (QLoRA). Default: as published.",
        group=MODEL,
        inherit="fixed",
    )
    lora_rank: spec.LoraRank | None = option(None, "LoRA rank. Default: 16.", group=MODEL, inherit="fixed")
    lora_alpha: spec.LoraAlpha | None = option(
        None, "LoRA scales its output by alpha / rank. Default: twice the rank.", group=MODEL, inherit="fixed"
    )
    target_modules: _Names | None = option(
        None,
        "Modules to apply LoRA to, such as q_proj, experts or all-linear. Default: all-linear, or attention in a "
        "mixture-of-experts model.",
        group=MODEL,
        inherit="fixed",
        metavar="NAME",
        comma_separated=True,
    )
    trainable_tokens: Sequence[str] | None = option(
        None,
        "Tokens whose embeddings are trained with the adapter, or none. Default: the answers' new tokens.",
        group=MODEL,
        inherit="fixed",
        metavar="TOKEN",
        comma_separated=True,
    )

    optimizer: spec.Optimizer | None = option(
        None,
        "muon trains the hidden matrices with Muon and the rest with AdamW, through local steps. Default: muon for "
        "several replicas that train from scratch, and otherwise adamw.",
        group=OPTIMIZER,
    )
    min_learning_rate: spec.MinLearningRate | None = option(
        None, "Learning rate at the end of the decay. Default: a tenth of the peak.", group=OPTIMIZER
    )
    warmup_steps: spec.WarmupSteps | None = option(
        None, "Number of warmup steps. Default: 10 % of the steps, up to 100 for each replica.", group=OPTIMIZER
    )

    metrics: _Metrics = option(
        (),
        "Task metric to compute on the validation set before and after training: exact, contains, number or json.",
        group=EVALUATION,
        inherit="never",
        flag="--metric",
        metavar="METRIC",
    )
    max_tokens: _MaxTokens | None = option(
        None,
        "Maximum length of an answer for metrics and samples. Default: based on the references.",
        group=EVALUATION,
        inherit="given",
    )
    metric_examples: Annotated[int, Field(ge=1, le=10**9)] | None = option(
        None, "Score a random sample of this many validation examples. Default: all.", group=EVALUATION, inherit="never"
    )
    save_total_limit: Annotated[int, Field(ge=0, le=spec.MAX_STEPS)] | None = option(
        None,
        "Keep only this many of the newest checkpoints of --save-steps, in a local run. Default: all, as with 0.",
        group=EVALUATION,
        inherit="given",
    )
    eval_steps: spec.Steps | None = option(
        None,
        "Steps between evaluations, which are at least a round's on a network. Default: 2 to 10 evaluations in all.",
        group=EVALUATION,
        inherit="given",
    )
    eval_sequences: spec.BatchSize | None = option(
        None, "Maximum number of validation sequences per evaluation. Default: at most 64.", group=EVALUATION
    )

    device: str | None = option(
        None,
        "PyTorch device of this machine, such as cpu or cuda:1. A local run also takes mps, or several GPUs as "
        "cuda:0,cuda:1 or all. GPUs are untested. Default: cuda, if available.",
        group=COMPUTE,
        inherit="never",
        metavar="DEVICE",
    )
    precision: spec.Precision | None = option(
        None, "Dtype of matrix multiplications. Default: bf16 on GPUs that have it, and otherwise fp32.", group=COMPUTE
    )
    microbatch_size: spec.BatchSize | None = option(
        None, "Maximum number of sequences per forward pass. Default: fits the memory.", group=COMPUTE, inherit="given"
    )
    compute_class: Annotated[str, Field(min_length=1, description="a name or an id")] | None = option(
        None,
        "native, portable (the same bits on every device), or the name or id prefix of a compute class. Default: "
        "native in a local run. A job of one stage names a native and the portable class, and a pipeline takes the "
        "cheapest.",
        group=COMPUTE,
        inherit="never",
        metavar="CLASS",
    )
    compile: bool = option(
        False,
        "Run each layer through torch.compile. It is faster on a GPU, but changes the rounding, so only a local run "
        "can use it.",
        group=COMPUTE,
        inherit="never",
    )
    stages: spec.Stages | None = option(
        None,
        "Number of pipeline stages. Default: 1. Full training with an untied head takes as many as its workers need.",
        group=COMPUTE,
        inherit="fixed",
    )
    replicas: spec.Replicas = option(
        1,
        "Number of data-parallel replicas, each with its own batch. On a network each has one worker per stage, and a "
        "local run computes them in turn. A job trains while an eighth of them have workers.",
        group=COMPUTE,
    )
    local_steps: spec.NumLocalSteps | None = option(
        None,
        "The most steps that a replica takes in a round, between two merges (DiLoCo). Default: suits the length of the "
        "run and the links. A local run has no rounds by default, unless it has Muon, several replicas or stages.",
        group=COMPUTE,
        inherit="fixed",
    )
    bits: Annotated[spec.GradientBits, BeforeValidator(_refuse_boolean)] | None = option(
        None,
        "Bit width of the quantized update; 1 only with local steps, and 32 only in a local run. Default: 8, or less "
        "on a slow uplink.",
        group=COMPUTE,
    )
    activation_bits: ActivationBits | None = option(
        None,
        "Bit width of the activations and gradients between pipeline stages. Default: quantized only on a slow link.",
        group=COMPUTE,
    )
    boundary_channels: Annotated[int, Field(ge=1, le=65_536)] | None = option(
        None,
        "Pretrain a Llama that sends only this many learned channels of a token between its --stages, such as 1/16 of "
        "its width. The result needs trust_remote_code in transformers, and has no GGUF. Default: all channels.",
        group=COMPUTE,
        inherit="fixed",
    )

    def __post_init__(self) -> None:
        given = {name: getattr(self, name) for name in get_options(type(self))}
        for name, value in validate_values(type(self), given).items():
            object.__setattr__(self, name, value)
        refuse(list(self._find_conflicts()))

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Self:
        """Return the options with these values. Unlike the constructor, it raises ConfigError for an unknown name."""
        return cls(**validate_values(cls, values))

    def non_defaults(self) -> dict[str, Any]:
        """Return the values that differ from their defaults."""
        options = get_options(type(self))
        values = {name: getattr(self, name) for name in options}
        return {name: value for name, value in values.items() if _differs(value, options[name].default)}

    def result_values(self) -> dict[str, Any]:
        """Return the options that must be unchanged for a repeated command to resume an interrupted run."""
        return {name: getattr(self, name) for name in get_options(TrainOptions) if name not in _NOT_IN_RESULT}

    def allows_class(self, compute_class: spec.ComputeClass) -> bool:
        """Return whether a class matches the option `compute_class`."""
        request = self.compute_class
        if request is None:
            return True
        if request == PORTABLE:
            return compute_class.is_portable
        if request == NATIVE:
            return not compute_class.is_portable
        return compute_class.id.startswith(request.lower()) or request in (compute_class.name, str(compute_class))

    def _find_conflicts(self) -> Iterator[str]:
        """Yield a sentence for each value that contradicts another."""
        if self.learning_rate is not None and given_or(self.min_learning_rate, 0) > self.learning_rate:
            yield (
                f"min_learning_rate is {self.min_learning_rate}; it must be at most learning_rate, {self.learning_rate}"
            )
        if self.tokens and (self.steps or self.epochs):
            yield f"--tokens {self.tokens} cannot go with --steps or --epochs; remove one of them"
        if self.decay_steps and self.schedule == "constant":
            yield f"a constant schedule has no --decay-steps {self.decay_steps}; use --schedule wsd"
        if self.method == "full" and self.quantization == "nf4":
            yield "--quantization nf4 freezes the weights that --method full would train; remove one of them"
        if self.method == "full" and (self.target_modules or self.trainable_tokens):
            yield "--target-modules and --trainable-tokens are settings of LoRA; remove them, or use --method lora"
        if self.save_total_limit and not self.save_steps:
            yield (
                f"--save-total-limit {self.save_total_limit} has no checkpoints to limit; "
                "add --save-steps, or use --save-total-limit 0"
            )


@dataclass(frozen=True, kw_only=True)
class GenerateOptions:
    """The declarations of the options of `sentinel generate`."""

    max_tokens: _MaxTokens | None = option(
        None,
        "Maximum number of tokens to generate. Default: 200, or the --max-tokens of its run if that is more.",
        group=COMMON,
    )
    temperature: Annotated[float, Field(ge=0, le=10)] | None = option(
        None, "Sampling temperature, or 0 for greedy decoding. Default: 0 for chat models, otherwise 0.7.", group=COMMON
    )
    device: str | None = option(None, EVALUATE_OPTIONS["device"], group=COMMON, metavar="DEVICE")


def parse_share(validation: object) -> int | None:
    """Parse a `--validation` such as `0.1`, `10%` or `0` into parts per million. Return None if it names data.

    Raises:
        ConfigError: The value is a number outside [0, 1).
    """
    is_number = isinstance(validation, int | float) and not isinstance(validation, bool)
    is_numeric_text = isinstance(validation, str) and _NUMBER.fullmatch(validation)
    if not (is_number or is_numeric_text):
        return None
    if isinstance(validation, int) and validation:  # It may be too long for `str`.
        raise ConfigError(f"--validation {quote_value(validation)} {_NO_FRACTION}")
    text = str(validation)
    share = float(text.removesuffix("%"))
    if text.endswith("%"):
        share /= 100
    if not 0 <= share < 1:
        raise ConfigError(f"--validation {text} {_NO_FRACTION}")
    return max(1, round(share * spec.PPM)) if share else 0


def given_or[T](given: T | None, default: T) -> T:
    """Return an option's value, or the default if it has none."""
    return default if given is None else given


def _differs(value: Any, default: Any) -> bool:
    if isinstance(default, str) and not isinstance(value, str):  # A dataset's `!=` may not give a bool.
        return True
    return bool(value) if default == () else bool(value != default)
