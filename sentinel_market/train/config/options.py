"""The settings of a job, which come from Python, from flags, or from a TOML file."""

from __future__ import annotations

import difflib
import tomllib
from dataclasses import dataclass, fields
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final, Literal, TypeVar, get_type_hints

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError

from sentinel_market.protocol.limits import MAX_ROUND_SECONDS
from sentinel_market.train.compute.device import choose_device
from sentinel_market.train.config.boundaries import ActivationBits
from sentinel_market.train.config.graders import MAX_GRADERS, parse_grader
from sentinel_market.train.config.objectives import ObjectiveName
from sentinel_market.train.config.spec import GradientBits, Precision
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import decode_text, escape_controls

NATIVE: Final = "native"
PORTABLE: Final = "portable"
_MAX_FILE_BYTES: Final = 1 << 20

T = TypeVar("T")
Count = Annotated[int, Field(ge=1, le=1_000_000)]
CountOrZero = Annotated[int, Field(ge=0, le=1_000_000)]
Positive = Annotated[float, Field(ge=1e-12, le=1e9)]
NonNegative = Annotated[float, Field(ge=0, le=1e9)]


@dataclass(frozen=True, kw_only=True)
class Options:
    """The settings of a job. Every field is optional.

    The quote chooses each value that is `None`, to suit the model, the data and the network. Amounts of money are
    decimal strings in the network's currency, such as `"0.5"`. Prices are for one step.

    Raises:
        ConfigError: A value has the wrong type or is out of range.
    """

    name: str | None = None
    """The job's public name. The default is `MODEL-tuned`."""
    seed: Annotated[int, Field(ge=0, lt=2**63)] | None = None
    """The seed for weight initialization and data shuffling. The default is 0."""

    revision: str | None = None
    """The branch, tag or commit of the model on the Hub. The default is the latest."""
    adapter: str | None = None
    """The LoRA adapter to start from: a directory, a Hub repository (`NAME@REVISION`), or a job number.

    It sets the rank, alpha, target modules and trainable tokens, and serves as the reference model in DPO.
    """
    method: Literal["lora", "full"] | None = None
    """Train LoRA adapters or all weights. The default is `lora`, and `full` for a model without weights."""
    quantization: Literal["none", "nf4"] | None = None
    """`nf4` quantizes the frozen base model to 4 bits (QLoRA). By default it is used as published."""
    lora_rank: Annotated[int, Field(ge=1, le=1024)] | None = None
    """The rank of the adapters. The default is 16."""
    lora_alpha: Annotated[int, Field(ge=1, le=4096)] | None = None
    """The output of an adapter is scaled by `lora_alpha / lora_rank`. The default is twice the rank."""
    target_modules: tuple[str, ...] | list[str] | None = None
    """The modules to apply LoRA to, such as `q_proj` or `experts`.

    The default is all linear layers, or only attention in a mixture-of-experts model.
    """
    trainable_tokens: tuple[str, ...] | list[str] | None = None
    """Tokens whose embeddings are trained with the adapters. The default is an untrained end-of-turn token."""
    seq_len: Count | None = None
    """The sequence length in tokens. By default it is chosen from the data."""
    map: str = ""
    """The column mapping, such as `prompt=question,completion=answer`. By default the format is detected."""
    held_out: Any = ""
    """The validation set, in any supported format, or a fraction of the tokens such as `0.1` or `0`.

    The default is the dataset's own validation or test split, or else 5 %.
    """
    chat_template: str = ""
    """A file with a Jinja chat template, `none` for raw text, or `fold-system`. The default is the model's template.

    `fold-system` is the model's template with the system message moved into the first user message.
    """

    epochs: Positive | None = None
    """The number of training epochs. The default is 3."""
    steps: Count | None = None
    """The total number of optimizer steps, summed over replicas. This overrides `epochs`."""
    batch_size: Count | None = None
    """The number of examples per step, which is an average if examples are packed. The default is about 8, or more."""
    microbatch_size: Annotated[int, Field(ge=1, le=4096)] | None = None
    """The maximum number of sequences per forward pass. By default it is chosen to fit the workers' memory."""
    bits: GradientBits | None = None
    """The bit width of quantized gradients. The default is 8, or less on a slow uplink."""
    activation_bits: ActivationBits | None = None
    """The bit width of the activations and gradients that are sent between pipeline stages."""
    objective: ObjectiveName | None = None
    """The training objective: `sft` (the default), `dpo` or `grpo`."""
    objective_args: dict[str, float] | None = None
    """The objective's hyperparameters. DPO has `beta` (0.1); higher values stay closer to the reference model."""
    precision: Precision | None = None
    """The dtype of matrix multiplications. The default is bf16 on GPUs and fp32 otherwise."""
    learning_rate: Annotated[float, Field(ge=1e-9, le=10)] | None = None
    """The peak learning rate. By default it follows from the model's width, the method and the objective."""
    min_learning_rate: NonNegative | None = None
    """The learning rate at the end of the cosine schedule. The default is a tenth of the peak."""
    warmup_steps: CountOrZero | None = None
    """The number of learning rate warmup steps. The default is 10 % of the job, up to 100."""
    beta1: NonNegative | None = None
    """AdamW's decay of the first moment. The default is 0.9."""
    beta2: NonNegative | None = None
    """AdamW's decay of the second moment. The default is 0.95."""
    eps: Positive | None = None
    """AdamW's epsilon. The default is 1e-8."""
    weight_decay: NonNegative | None = None
    """AdamW's weight decay. The default is 0.1."""
    max_grad_norm: Positive | None = None
    """The gradient is clipped to this L2 norm. The default is 1."""
    eval_steps: Count | None = None
    """The number of steps between evaluations. The default gives 2 to 10 evaluations per job."""
    eval_sequences: Count | None = None
    """The maximum number of validation sequences per evaluation. The default is at most 64."""

    graders: tuple[str, ...] | list[str] = ()
    """The rewards of GRPO, such as `number` or `length max_chars=200 weight=2`. Several give their weighted mean."""
    group_size: Annotated[int, Field(ge=2, le=256)] | None = None
    """The number of completions that GRPO samples per prompt. The default is 8, with 4 groups per step."""
    temperature: Annotated[float, Field(ge=0.1, le=2)] | None = None
    """The temperature at which GRPO samples. The default is 1."""
    max_tokens: Annotated[int, Field(ge=1, le=4096)] | None = None
    """The maximum completion length. The default is 256 in GRPO, and based on the references for metrics."""
    metrics: tuple[str, ...] | list[str] = ()
    """Graders, such as `exact`, that score this machine's answers to held-out prompts before and after the job."""
    metric_examples: Annotated[int, Field(ge=1, le=1000)] | None = None
    """The maximum number of validation examples used for metrics. The default is 200."""

    stages: Annotated[int, Field(ge=1, le=128)] | None = None
    """The number of pipeline stages. The default is 1, unless a pipeline is clearly cheaper."""
    replicas: Annotated[int, Field(ge=1, le=256)] | None = None
    """The number of data-parallel replicas (local SGD), each with one worker per stage. The default is 1."""
    round_steps: Count | None = None
    """The number of steps per replica in a round. The default amortizes the round's gas and audit costs."""
    round_seconds: Annotated[int, Field(ge=1, le=MAX_ROUND_SECONDS)] | None = None
    """The time limit of a round, after which its completed steps are paid. The default fits `round_steps` (300+)."""
    step_seconds: Count | None = None
    """The time that a worker may take for each step. The default is ten times the estimate, and at least 30."""
    timeout_seconds: Count | None = None
    """A worker is dropped when it has exceeded `step_seconds` by this much in total.

    The default is 120, plus twice the time to catch up with the job. A worker that loses contact is dropped sooner.
    """
    checkpoint_steps: Count | None = None
    """The number of steps between checkpoint uploads. By default they take about 5 % of the verifier's time."""
    keep_history: bool | None = None
    """Pay to keep all updates until a day after the end, for `job pull --with-updates` and `--record`.

    By default they are deleted when a later checkpoint has been uploaded.
    """

    audit: Literal["all", "sample"] | None = None
    """Whether verifiers replay all steps, which doubles the compute, or a random sample. The default is `sample`."""
    num_audits: CountOrZero | None = None
    """The number of random audits per slot with `sample`, up to a quarter of its steps.

    The default is 20, or fewer with a slow verifier. Each round has at least one audit.
    """
    verifiers: tuple[str, ...] | list[str] = ()
    """The admitted verifiers that check the job. By default they are chosen by compute class, price and load."""
    num_verifiers: Annotated[int, Field(ge=1, le=7)] | None = None
    """How many verifiers the quote chooses, if `verifiers` names none. The default is 1."""
    threshold: Count | None = None
    """The number of verifiers that must sign a round record. The default is the smallest majority."""
    allowed_workers: tuple[str, ...] | list[str] = ()
    """The accounts that may claim a slot, and so read the data. By default anybody with stake may."""

    budget: str | None = None
    """The maximum total cost of the job. If necessary, it lowers `highest_price`."""
    opening_price: str | None = None
    """The price at which the auction of a slot begins. The default is what the cheapest suitable workers ask."""
    highest_price: str | None = None
    """The price at which the auction ends. On a network the default is at least twice the workers' price."""
    verifier_price: str | None = None
    """What each verifier earns for a step. The default is what the most expensive of them asks, with its gas."""
    auction_seconds: CountOrZero | None = None
    """The time in which a vacant slot goes from the opening to the highest price. The default is 600."""
    stake: str | None = None
    """The stake that a slot reserves. The default is what the slot earns, and at least the network's minimum."""
    deadline_hours: Positive | None = None
    """The job is closed this long after it is posted. The default is ten times the estimate, and at least 24."""

    compute_class: Annotated[str, Field(min_length=1)] | None = None
    """The compute class: `native`, `portable`, or the name or id prefix of a class.

    The default is the cheapest class that the verifiers and enough workers share.
    """
    device: str | None = None
    """The device for a local run and for `metrics`, such as `cpu` or `cuda:1`. The default is a GPU if there is one."""

    @property
    def local_device(self) -> str:
        """`device`, or else this machine's default. Raises ConfigError if it has a GPU that torch cannot use."""
        return self.device or choose_device()

    def __post_init__(self) -> None:
        for name, adapter in _field_adapters().items():
            value = getattr(self, name)
            try:
                adapter.validate_python(value)
            except ValidationError as error:
                problem = error.errors()[-1]["msg"].replace("Input should", "it should")
                raise ConfigError(escape_controls(f"{name} is {value!r:.80}; {problem}")) from None
        if len(self.graders) > MAX_GRADERS:
            raise ConfigError(f"graders has {len(self.graders)} entries; give at most {MAX_GRADERS}")
        for grader in (*self.graders, *self.metrics):
            parse_grader(grader)
        if self.verifiers and self.num_verifiers not in (None, len(self.verifiers)):
            raise ConfigError(
                f"num_verifiers is {self.num_verifiers}, but verifiers names {len(self.verifiers)}; remove it"
            )


_AMOUNT_FIELDS: Final = ("budget", "opening_price", "highest_price", "verifier_price", "stake")


def given_or(given: T | None, default: T) -> T:
    """Return an option's value, or the default if it has none."""
    return default if given is None else given


@cache
def _field_adapters() -> dict[str, TypeAdapter[Any]]:
    config = ConfigDict(strict=True, allow_inf_nan=False)
    hints = get_type_hints(Options, include_extras=True)
    return {name: TypeAdapter(hint, config=config) for name, hint in hints.items()}


def read_options(path: str | Path) -> Options:
    """Read options from a TOML file.

    Args:
        path: A file whose top-level keys are fields of `Options`. Amounts may be written as numbers.

    Returns:
        The options. Fields that the file leaves out keep their defaults.

    Raises:
        ConfigError: The file cannot be read, or has an unknown key or a wrong value.
    """
    values = _read_toml(Path(path))
    known = [field.name for field in fields(Options)]
    for key, value in values.items():
        shown = escape_controls(key[:80])
        if isinstance(value, dict) and key != "objective_args":
            raise ConfigError(f"{path} has the table [{shown}]; write all settings at the top, without tables")
        if key not in known:
            similar = difflib.get_close_matches(key, known, n=1, cutoff=0.75)
            way_out = f"did you mean {similar[0]}?" if similar else f"valid settings are: {', '.join(known)}"
            raise ConfigError(f"{path} has the unknown setting {shown}; {way_out}")
        if key in _AMOUNT_FIELDS and type(value) in (int, float):
            values[key] = format(Decimal(repr(value)), "f")
    if not isinstance(values.get("held_out", ""), str | int | float):
        raise ConfigError(f"held_out in {path} is not a string or a number; set it to a dataset or a fraction")
    try:
        return Options(**values)
    except ConfigError as error:
        raise ConfigError(f"in {path}, {error}") from None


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
        raise ConfigError(escape_controls(f"{path} is not TOML ({error!s:.200}); write lines like steps = 9")) from None
