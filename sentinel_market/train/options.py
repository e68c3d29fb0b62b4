"""The options of a training run, as a user gives them in Python, as flags, or in a TOML file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, Self, TypeVar

from pydantic import BeforeValidator, Field, WithJsonSchema

from sentinel_market.engine.config import spec
from sentinel_market.engine.config.boundaries import ActivationBits
from sentinel_market.engine.config.fields import (
    COMMON,
    COMPUTE,
    DATA,
    EVALUATION,
    GRPO,
    MODEL,
    OPTIMIZER,
    get_options,
    option,
    validate_values,
)
from sentinel_market.engine.config.objectives import OBJECTIVES, check_beta
from sentinel_market.engine.config.rewards import MAX_REWARDS, as_reward
from sentinel_market.utils.errors import ConfigError

NATIVE: Final = "native"
PORTABLE: Final = "portable"
DEFAULT_MAX_TOKENS: Final = 256
DEFAULT_EPISODE_TOKENS: Final = 1024
LENGTH_OPTIONS: Final = ("steps", "epochs", "tokens")
"""The options that say how long a run trains."""

# The options that are not compared when a run resumes. See `TrainOptions.result_values`.
_NOT_IN_RESULT: Final = (
    # The digest of the tokenized data already covers these options.
    *("data_weights", "validation", "map", "prompt", "completion", "chat_template"),
    # These may hold Python objects, so callers add the spec's description of them.
    *("environment_factory", "tools"),
    # These options concern only the machine or the metrics.
    *("microbatch_size", "wave_size", "compute_class", "compile", "device", "metrics", "metric_examples"),
    # Keeping checkpoints changes no step.
    "save_steps",
    "save_total_limit",
)
EVALUATE_OPTIONS: Final = {
    "tokens": "Measure the loss only on the first target tokens, such as 500K. Default: all of the data.",
    "seq_len": "Sequence length, at most the model's context. Default: a result's own, and otherwise 2,048.",
    "map": "",
    "prompt": "",
    "completion": "",
    "metrics": "Task metric to measure instead of the loss, on greedy answers: exact, FILE.py:FUNCTION or any reward.",
    "metric_examples": "Score a random sample of this many rows. Default: all rows.",
    "seed": "Seed for the sample of --metric-examples.",
    "max_tokens": "Maximum length of an answer. Default: as in a result's GRPO run, or based on the references.",
    "rewards": "Reward to measure instead of the loss. Default: a GRPO result's built-in rewards.",
    "environment_factory": "",
    "tools": "",
    "max_tool_calling_iterations": "Maximum number of answered turns in an episode. Default: a result's own, or 10.",
    "group_size": "Samples for each row. Default: one.",
    "temperature": "Sampling temperature. Default: greedy decoding, or 1 with --group-size.",
    "chat_template": "",
    "device": "PyTorch device, such as cpu, cuda:1 or mps. Default: cuda, if available.",
}
"""The options of `sentinel evaluate`, each with its description if that differs from the one for training."""
ONLY_FOR_GRPO: Final = (
    "rewards",
    "environment_factory",
    "tools",
    "max_tool_calling_iterations",
    "group_size",
    "temperature",
    "wave_size",
    "loss_type",
    "scale_rewards",
    "mask_truncated_completions",
)

_EXPONENTS: Final = str.maketrans({"K": "e3", "M": "e6", "B": "e9", "T": "e12"})
"""Turns a count such as "1.5B" into "1.5e9"."""

T = TypeVar("T")


def _wrap_single_item(value: object) -> object:
    """Let one string or function stand for a list with that item."""
    if isinstance(value, str) or callable(value):
        return (value,)
    return value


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
_Rewards = Annotated[
    Sequence[Any],
    BeforeValidator(_wrap_single_item),
    Field(description="a list of strings, or in Python also of functions and of pairs of a function and its weight"),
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
        "Number of steps of all replicas together, which overrides the epochs. A swarm rounds it up to whole updates.",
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
        "Examples per step: sequences from scratch, and completions in GRPO. Default: about 8, and more on a GPU.",
        group=COMMON,
    )
    learning_rate: spec.LearningRate | None = option(
        None, "Peak learning rate. Default: based on the model's width, method, objective and optimizer.", group=COMMON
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
        "Template that builds the completion, or the reference answer in GRPO, such as '{reward_model.ground_truth}'.",
        group=DATA,
        inherit="fixed",
        metavar="TEMPLATE",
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
        "the LoRA options, and is the reference model in DPO and GRPO.",
        group=MODEL,
        inherit="fixed",
        metavar="ADAPTER",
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
    target_modules: Annotated[Sequence[str], BeforeValidator(_wrap_single_item)] | None = option(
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
        "Tokens whose embeddings are trained with the adapter, or none. Default: an untrained end-of-turn token.",
        group=MODEL,
        inherit="fixed",
        metavar="TOKEN",
        comma_separated=True,
    )

    optimizer: spec.Optimizer | None = option(
        None,
        "muon trains the hidden matrices with Muon and the rest with AdamW, through local steps. Default: muon for "
        "several replicas of one stage that train from scratch, unless --local-steps is 1, and otherwise adamw.",
        group=OPTIMIZER,
    )
    min_learning_rate: spec.MinLearningRate | None = option(
        None, "Learning rate at the end of the decay. Default: a tenth of the peak.", group=OPTIMIZER
    )
    warmup_steps: spec.WarmupSteps | None = option(
        None, "Number of warmup steps. Default: 10 % of the steps, up to 100 for each replica.", group=OPTIMIZER
    )

    rewards: _Rewards = option(
        (),
        "Reward: a Python function as FILE.py:FUNCTION, or exact, number, math, contains, json, format or length. "
        "Settings follow the name, as in 'number weight=3'. Several give their weighted sum.",
        group=GRPO,
        flag="--reward",
        metavar="REWARD",
    )
    environment_factory: Any = option(
        None,
        "Environment of an agent: a class whose public methods are the tools, with reset and optionally get_reward, "
        "respond and close.",
        group=GRPO,
        inherit="never",
        flag="--environment",
        metavar="FILE.py:CLASS",
    )
    tools: Annotated[_Rewards, Field(description="a list of strings, or in Python also of functions")] = option(
        (),
        "Function that the model can call, described by its type hints and its docstring.",
        group=GRPO,
        inherit="never",
        flag="--tool",
        metavar="FILE.py:FUNCTION",
    )
    max_tool_calling_iterations: Annotated[int, Field(ge=1, le=131_072)] = option(
        10, "Maximum number of turns in an episode that tools or respond answer.", group=GRPO, inherit="fixed"
    )
    group_size: spec.GroupSize = option(8, "Completions per prompt.", group=GRPO, inherit="fixed")
    temperature: spec.Temperature = option(1, "Sampling temperature.", group=GRPO, inherit="fixed")
    max_tokens: spec.MaxTokens | None = option(
        None,
        "Maximum length of a completion, or of an episode with its replies. Default: 256, 1,024 for an episode, and "
        "for metrics based on the references.",
        group=GRPO,
    )
    wave_size: spec.BatchSize | None = option(
        None, "Maximum number of completions sampled together. Default: fits the memory.", group=GRPO, inherit="given"
    )

    metrics: _Rewards = option(
        (),
        "Task metric to compute on the validation set before and after training: any reward, such as exact or "
        "FILE.py:FUNCTION.",
        group=EVALUATION,
        inherit="never",
        flag="--metric",
        metavar="REWARD",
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
        None, "Steps between evaluations. Default: 2 to 10 evaluations in all.", group=EVALUATION, inherit="given"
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
        "native in a local run. A swarm with local steps names a native and the portable class, and any other job "
        "takes the cheapest.",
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
        "Number of pipeline stages. Default: 1.",
        group=COMPUTE,
        inherit="fixed",
    )
    replicas: spec.Replicas = option(
        1,
        "Number of data-parallel replicas, each with its own batch. On a network each has one worker per stage, and a "
        "local run computes them in turn. A swarm with local steps trains while an eighth of them have workers.",
        group=COMPUTE,
    )
    local_steps: spec.NumLocalSteps | None = option(
        None,
        "The most steps that a replica takes between two merges (DiLoCo; SFT only). Default: 1, or more with Muon "
        "or on slow links.",
        group=COMPUTE,
        inherit="fixed",
    )
    bits: spec.GradientBits | None = option(
        None,
        "Bit width of the quantized gradient; 1 only with local steps, and 32 only in a local run. Default: 8, or less "
        "on a slow uplink.",
        group=COMPUTE,
    )
    activation_bits: ActivationBits | None = option(
        None,
        "Bit width of the activations and gradients between pipeline stages. Default: quantized only on a slow link.",
        group=COMPUTE,
    )

    def __post_init__(self) -> None:
        for name, declared in get_options(type(self)).items():
            object.__setattr__(self, name, declared.validate(getattr(self, name)))
        if len(self.rewards) > MAX_REWARDS:
            raise ConfigError(f"rewards has {len(self.rewards)} entries; give at most {MAX_REWARDS}")
        for entry in (*self.rewards, *self.metrics):
            as_reward(entry)
        if self.learning_rate is not None and given_or(self.min_learning_rate, 0) > self.learning_rate:
            raise ConfigError(
                f"min_learning_rate is {self.min_learning_rate}; it must be at most learning_rate, {self.learning_rate}"
            )
        if self.tokens and (self.steps or self.epochs or self.objective == "grpo"):
            raise ConfigError(f"--tokens {self.tokens} cannot go with --steps, --epochs or GRPO; remove one of them")
        if self.decay_steps and self.schedule == "constant":
            raise ConfigError(f"a constant schedule has no --decay-steps {self.decay_steps}; use --schedule wsd")
        if self.save_total_limit and not self.save_steps:
            raise ConfigError(
                f"--save-total-limit {self.save_total_limit} has no checkpoints to limit; "
                "add --save-steps, or use --save-total-limit 0"
            )
        self._check_objective()

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Self:
        """Return the options with these values. Unlike the constructor, it raises ConfigError for an unknown name."""
        return cls(**validate_values(cls, values))

    def non_defaults(self) -> dict[str, Any]:
        """Return the values that differ from their defaults."""
        options = get_options(type(self))
        values = {name: getattr(self, name) for name in options}
        return {name: value for name, value in values.items() if _differs(value, options[name].default)}

    @property
    def code(self) -> dict[str, Any]:
        """The options that name the user's code, which no spec holds."""
        return {"rewards": self.rewards, "environment_factory": self.environment_factory, "tools": self.tools}

    def result_values(self) -> dict[str, Any]:
        """Return the options that must be unchanged for a repeated command to resume an interrupted run."""
        values = {name: getattr(self, name) for name in get_options(TrainOptions) if name not in _NOT_IN_RESULT}
        return values | {"rewards": [str(as_reward(entry)) for entry in self.rewards]}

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

    def _check_objective(self) -> None:
        objective = OBJECTIVES[self.objective]
        problems = check_beta(self.objective, self.beta)
        if problems:
            raise ConfigError(problems[0])
        if objective.needs_whole_model and self.method == "full":
            raise ConfigError(f"method is full, and the objective {self.objective} trains adapters; use --method lora")
        if objective.needs_whole_model and given_or(self.stages, 1) > 1:
            raise ConfigError(f"stages is {self.stages}; the objective {self.objective} needs --stages 1")
        if objective.uses_sampling and not (self.rewards or self.environment_factory):
            raise ConfigError(
                f"the objective {self.objective} needs a reward; add --reward FILE.py:FUNCTION, or e.g. --reward number"
            )
        grpo_options = self.non_defaults().keys() & ONLY_FOR_GRPO
        if grpo_options and not objective.uses_sampling:
            flag = get_options(type(self))[min(grpo_options)].flag
            raise ConfigError(
                f"{flag} is for GRPO; add --objective grpo, or use --metric to evaluate another objective"
            )


def given_or(given: T | None, default: T) -> T:
    """Return an option's value, or the default if it has none."""
    return default if given is None else given


def _differs(value: Any, default: Any) -> bool:
    if isinstance(default, str) and not isinstance(value, str):  # A dataset's `!=` may not give a bool.
        return True
    return bool(value) if default == () else bool(value != default)
