"""Plans a run that starts from an adapter: its LoRA settings and its first checkpoint."""

from dataclasses import replace
from pathlib import Path

from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.models.base_model import has_weights
from sentinel_market.engine.models.folder import describe_folder
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.adapter import Adapter
from sentinel_market.train.output.store import RunStore
from sentinel_market.train.output.weights import flatten_tensors
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.text import escape_controls


def inherit_options(options: TrainOptions, adapter: Adapter, model_name: str, store: RunStore | None) -> TrainOptions:
    """Fill in the revision and the quantization of the adapter's base model, where the options leave them open.

    The revision is inherited only from the user's own runs. A stranger's adapter could name a malicious revision,
    because anybody can add a commit to a Hub repository by opening a pull request.
    """
    if adapter.spec is None:
        return options
    base = adapter.spec.model
    source = store.read_source(adapter.spec) if store else None
    is_own = source is not None and not source.is_foreign
    is_same_repository = base.is_on_hub and base.name == model_name
    if options.revision is None and is_own and is_same_repository:
        options = replace(options, revision=base.revision)
    if options.quantization is None and base.quantization == "nf4":
        options = replace(options, quantization="nf4")
    return options


def require_same_settings(asked: ModelSection, fitted: ModelSection, options: TrainOptions) -> None:
    """Raise ConfigError if an option contradicts the adapter's LoRA settings, which `fitted` has."""
    for name in ("method", "lora_rank", "lora_alpha", "target_modules", "trainable_tokens"):
        if getattr(options, name) is not None and getattr(asked, name) != getattr(fitted, name):
            raise ConfigError(f"{name} is set by the adapter and cannot be {getattr(options, name)}; remove it")


def check_base(adapter: Adapter, fitted: ModelSection, options: TrainOptions) -> tuple[str, ...]:
    """Return the warnings about an adapter that has the right shapes.

    Raises:
        ConfigError: It was trained on other weights, and the options do not allow that.
    """
    warnings = [f"About the adapter: {warning}" for warning in adapter.warnings]
    base = adapter.config.base_model_name_or_path or ""
    revision = adapter.config.revision
    if adapter.spec is not None:
        is_folder = not fitted.is_on_hub and has_weights(fitted)  # A dry run must not copy its weights to the store.
        digest = describe_folder(Path(fitted.name), fitted.name).digest if is_folder else fitted.digest
        has_other_base = adapter.spec.model.digest != digest
    else:  # `peft` records only a name.
        has_other_base = bool(base) and Path(base).name != Path(fitted.name).name
    if has_other_base:
        problem = f"adapter was trained on other weights ({escape_controls(Path(base).name[:200])})"
        if not options.allow_other_base:
            raise ConfigError(f"the {problem}; name that model and its --revision, or add --allow-other-base")
        warnings.append(f"The {problem}, and may not work with this base model.")
    names_other_revision = base == fitted.name and revision not in (None, "", fitted.revision)
    if names_other_revision and options.revision is None:
        warnings.append(
            f"The adapter names the revision {revision!a:.100} of its base model, which this run does not use. If "
            "you trust that revision, pass it with --revision."
        )
    return tuple(warnings)


def make_start_blobs(spec: TrainSpec, adapter: Adapter) -> tuple[Blob, ...]:
    """Return the first checkpoint, with a fresh optimizer: the blob of each stage, and then the manifest."""
    stages = spec.parallelism.stages
    blobs = []
    for stage in range(stages):
        weights = flatten_tensors(spec.model, adapter.tensors, stage, stages)
        blobs.append(Checkpoint.from_weights(weights).to_bytes())
    return tuple(with_manifest(blobs))
