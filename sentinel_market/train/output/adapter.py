"""Reads the LoRA adapter from which a run starts. It can be a result folder, or a plain LoRA saved by `peft`.

The adapter decides the run's rank, alpha, target modules and trainable tokens. Its tensors then have exactly the shapes
that the run trains, and become the run's first checkpoint. The adapter may be of a model's causal or multimodal class.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final

from pydantic import BaseModel, Field, ValidationError
from torch import Tensor

from sentinel_market.engine.config.spec import (
    MAX_TRAINABLE_TOKENS,
    LoraAlpha,
    LoraRank,
    ModelSection,
    TrainSpec,
    describe_errors,
)
from sentinel_market.engine.models import hub
from sentinel_market.engine.models.architecture import normalize_architecture
from sentinel_market.engine.models.folder import read_json
from sentinel_market.train.data.tokenization.chat_template import TemplateSource
from sentinel_market.train.data.tokenizer import read_chat_template
from sentinel_market.train.output.blobs import decode_trained
from sentinel_market.train.output.folder import MERGED_ADAPTER
from sentinel_market.train.output.record import RECORD_FILE, RunSources, read_record
from sentinel_market.train.output.run_warnings import bound_warnings
from sentinel_market.train.output.weights import (
    ADAPTER_CONFIG_FILE,
    ADAPTER_FILE,
    WEIGHT_TYPES,
    adapter_config,
    read_tensors,
    rename_adapter_tensors,
    trained_shapes,
)
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import exists, expand_path, is_dir, is_file
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.text import escape_controls

# These `peft` settings can be ignored. Each either has no effect on a saved adapter, or shows in its tensor names.
_HARMLESS_SETTINGS: Final = (
    *("peft_type", "peft_version", "task_type", "auto_mapping", "inference_mode", "runtime_config", "lora_dropout"),
    *("target_modules", "target_parameters", "exclude_modules", "layers_to_transform", "layers_pattern"),
    *("fan_in_fan_out", "ensure_weight_tying", "megatron_core", "qalora_group_size", "eva_config"),
)
# The other ways to initialize, such as PiSSA and LoftQ, also change the base model.
_PLAIN_INITIALIZATIONS: Final = (True, "gaussian", "orthogonal", "eva")
_TEMPLATE_FILES: Final = ("chat_template.jinja", "additional_chat_templates/*.jinja", "tokenizer_config.json")
# Substrings of tensor names that reveal LoRA on a part that a run cannot adapt, each with that part's display name.
_FROZEN_PARTS: Final = {"lm_head.lora_": "LM head", "embed_out.lora_": "LM head", ".lora_embedding_": "embedding"}
_MAX_DOWNLOAD_BYTES: Final = 8 * 10**9
_MERGE_FIRST: Final = "merge it into its base model with merge_and_unload of peft, and name that folder as the model"

_TokenIds = Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(max_length=MAX_TRAINABLE_TOKENS)]


class AdapterConfig(BaseModel, frozen=True):
    """The settings of `adapter_config.json` that a run takes over."""

    base_model_name_or_path: str | None = None
    revision: str | None = None
    r: LoraRank
    lora_alpha: LoraAlpha
    use_rslora: bool | None = None
    trainable_token_indices: _TokenIds | dict[str, _TokenIds] | None = None


@dataclass(frozen=True, kw_only=True)
class Adapter:
    """A LoRA adapter in memory.

    Attributes:
        name: Its origin, such as its absolute folder, or `NAME@COMMIT` on the Hub.
        tensors: The fp32 weights, by their names in a `peft` file. rsLoRA weights are rescaled to plain LoRA.
        spec: The run that has trained it, if that is known. It comes from the folder, so it is untrusted.
        source: The map and the templates of that run, if its folder has a record. They are untrusted too.
        chat_template: The template that was saved with it, or "".
        warnings: Sentences about its training that the user should read.
        false_updates: See `StartSection`. A run that starts from a tainted adapter is tainted too.
    """

    name: str
    config: AdapterConfig
    tensors: Mapping[str, Tensor] = field(repr=False)
    spec: TrainSpec | None = field(default=None, repr=False)
    source: RunSources = field(default_factory=RunSources, repr=False)
    chat_template: TemplateSource = ""
    warnings: tuple[str, ...] = ()
    false_updates: int = 0

    @classmethod
    def from_blobs(cls, name: str, spec: TrainSpec, blobs: Sequence[Blob]) -> Adapter:
        """Return the adapter in the checkpoint blobs of a run's stages. Raises MalformedError."""
        config = AdapterConfig(**adapter_config(spec.model))
        return cls(name=name, config=config, tensors=decode_trained(spec.model, blobs), spec=spec)


def read_adapter(name: str) -> Adapter:
    """Read an adapter from a folder, or from the Hub as `NAME` or `NAME@REVISION`. No code or pickle is run.

    Raises:
        ConfigError: It is missing, damaged, or not a plain LoRA.
        HubUnreachableError: The Hub does not answer.
    """
    folder = expand_path(name)
    if is_dir(folder):
        name = str(folder.resolve())
    elif is_file(folder):
        raise ConfigError(f"{name} is a file; give --adapter the folder that has {ADAPTER_CONFIG_FILE}")
    elif name.isdecimal():
        raise ConfigError(
            f"the adapter {name} is on a network, and this run is not; "
            f"write it to a folder with `sentinel job pull {name} FOLDER`, and use --adapter FOLDER"
        )
    else:
        repository, _, revision = name.partition("@")
        section = ModelSection(name=repository, revision=revision)
        files = [ADAPTER_CONFIG_FILE, ADAPTER_FILE, *_TEMPLATE_FILES]
        folder = hub.download_small_files(section, files, max_bytes=_MAX_DOWNLOAD_BYTES)
        name = f"{repository}@{folder.name}"  # A snapshot is named after its commit.
    record = None
    chat_template = read_chat_template(folder)
    if exists(folder / RECORD_FILE):
        record = read_record(folder)
        if is_dir(folder / MERGED_ADAPTER) and not exists(folder / ADAPTER_FILE):
            folder = folder / MERGED_ADAPTER
    if not is_file(folder / ADAPTER_CONFIG_FILE):
        raise ConfigError(f"{name} has no {ADAPTER_CONFIG_FILE}; if it is a whole model, name it as the model")
    if not is_file(folder / ADAPTER_FILE):
        raise ConfigError(f"{name} has no {ADAPTER_FILE}; load it with peft, and save it again with save_pretrained")

    config = _parse_config(read_json(folder / ADAPTER_CONFIG_FILE, name), name)
    tensors = read_tensors(folder, ADAPTER_FILE)
    for key, tensor in tensors.items():
        if tensor.dtype not in WEIGHT_TYPES or not tensor.isfinite().all():
            raise ConfigError(f"the tensor {key!a:.120} of {name} is not finite fp32, bf16 or fp16; take another")
        for marker, part in _FROZEN_PARTS.items():
            if marker in key:
                raise ConfigError(
                    f"the adapter {name} has LoRA on the {part}, which a run cannot adapt; {_MERGE_FIRST}"
                )
    # rsLoRA scales by alpha / sqrt(r), where plain LoRA scales by alpha / r. So B is multiplied by sqrt(r).
    scale = math.sqrt(config.r) if config.use_rslora else 1
    return Adapter(
        name=name,
        config=config,
        tensors={key: tensor.float() * (scale if ".lora_B." in key else 1) for key, tensor in tensors.items()},
        spec=record.spec if record else None,
        source=record.source if record else RunSources(),
        chat_template=chat_template,
        warnings=bound_warnings(record.warnings) if record else (),
        false_updates=record.end.false_updates if record else 0,
    )


def _parse_config(settings: Mapping[str, Any], name: str) -> AdapterConfig:
    """Parse `adapter_config.json`. Unknown settings that are turned on are refused, as a newer `peft` may add some."""
    allowed = {"peft_type": ("LORA",), "bias": ("none",), "init_lora_weights": _PLAIN_INITIALIZATIONS}
    peft_type = settings.get("peft_type") or "unknown"  # An empty value would pass as a setting that is turned off.
    for key, value in {**settings, "peft_type": peft_type}.items():
        if key in allowed:
            is_supported = value in allowed[key]
        else:
            is_supported = key in _HARMLESS_SETTINGS or key in AdapterConfig.model_fields
        if value and not is_supported:
            feature = escape_controls(f"{key:.60}={value!r:.60}")
            raise ConfigError(f"the adapter {name} has {feature}, and a run trains only plain LoRA; {_MERGE_FIRST}")
    try:
        return AdapterConfig.model_validate(settings)
    except ValidationError as error:
        raise ConfigError(f"in the adapter {name}, {describe_errors(error)[0]}; {_MERGE_FIRST}") from None


def fit_model(model: ModelSection, adapter: Adapter) -> ModelSection:
    """Return the model with the LoRA settings under which it trains exactly the adapter's tensors.

    Raises:
        ConfigError: There are no such settings.
    """
    tokens = adapter.config.trainable_token_indices or ()
    token_lists = set(tokens.values()) if isinstance(tokens, dict) else {tokens}
    if len(token_lists) > 1:
        raise ConfigError(f"the adapter {adapter.name} trains other tokens in each table; {_MERGE_FIRST}")
    model = replace(
        model,
        method="lora",
        lora_rank=adapter.config.r,
        lora_alpha=adapter.config.lora_alpha,
        target_modules=(),
        trainable_tokens=token_lists.pop(),
    )
    tensors = rename_adapter_tensors(model, adapter.tensors)
    # The tensors name the target modules, whatever pattern the configuration has for them.
    targets = _list_target_modules(tensors)
    if targets != _list_target_modules(trained_shapes(model)):
        model = replace(model, target_modules=targets)
    misfit = f"the adapter {adapter.name} does not fit {model.name}"
    way_out = f"if that is its base model, {_MERGE_FIRST}"
    try:
        model = normalize_architecture(model)
        shapes = trained_shapes(model)
    except ConfigError:
        raise ConfigError(f"{misfit}, on which a run cannot adapt all of {list(targets)!a:.200}; {way_out}") from None
    for key in sorted(shapes.keys() | tensors.keys()):
        own = tuple(tensors[key].shape) if key in tensors else None
        needed = shapes.get(key)
        if own != needed:
            difference = f"its {key!a:.120} is {own or 'missing'}, where a run has {needed or 'no such tensor'}"
            raise ConfigError(f"{misfit}: {difference}; {way_out}")
    return model


def _list_target_modules(tensors: Mapping[str, object]) -> tuple[str, ...]:
    """Return the adapted modules, such as `q_proj`. `peft` wraps experts once per matrix, which adds `.base_layer`."""
    paths = (name.partition(".lora_A.")[0] for name in tensors if ".lora_A." in name)
    return tuple(sorted({path.removesuffix(".base_layer").rpartition(".")[2] for path in paths}))
