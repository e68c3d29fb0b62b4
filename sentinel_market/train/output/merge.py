"""Merges the LoRA adapter of a result folder into its base model. This is `sentinel model merge`.

The output is a new result folder with the full model and its own record, so it can be verified like the original.
"""

import os
import shutil
from dataclasses import replace
from pathlib import Path

from sentinel_market.engine.models.base_model import missing_disk_bytes, require_base_model
from sentinel_market.train.output.folder import CARD_FILE, find_base, require_empty_folder, staging_folder, write_model
from sentinel_market.train.output.record import RunRecord, WeightType, read_record
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.output.weights import ADAPTER_CONFIG_FILE, ADAPTER_FILE, read_tensors, rename_adapter_tensors
from sentinel_market.utils.errors import ConfigError


def merge_result(folder: Path, out: Path, base: Path | None = None, *, dtype: WeightType | None = None) -> RunRecord:
    """Write the merged model of an adapter's result into `out`.

    Args:
        folder: An unchanged result with an adapter.
        out: A new or empty folder.
        base: A folder with the base model. It is needed only if that is neither stored here nor on the Hub.
        dtype: The type of the merged weights. By default, `choose_merged_type` gives it.

    Raises:
        ConfigError: The result has no adapter or was changed, `out` is in use, or the base is not the run's.
        HubUnreachableError: The base must be downloaded, and the Hub does not answer.
    """
    record = read_record(folder)
    model = record.model
    if record.merged:
        raise ConfigError(f"{folder} is already merged; use it as it is")
    if not model.is_lora:
        raise ConfigError(f"{folder} has no adapter, because all its weights were trained; use it as it is")
    require_outside(folder, out)
    require_empty_folder(out)
    require_unchanged(folder)
    if base or (not model.is_on_hub and missing_disk_bytes(model)):
        model, _ = find_base(model, base)
    require_base_model(model)
    source = replace(record.source, model=model.name)
    merged = record.model_copy(
        update={"merged": True, "dtype": dtype, "source": source, "folder_name": out.resolve().name}
    )
    trained = rename_adapter_tensors(model, read_tensors(folder, ADAPTER_FILE))
    with staging_folder(out) as staging:
        for name in record.files.keys() - {ADAPTER_FILE, ADAPTER_CONFIG_FILE, CARD_FILE}:
            (staging / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(folder / name, staging / name)
        write_model(staging, merged, trained)
    return read_record(out)


def require_outside(folder: Path, out: Path) -> None:
    """Raise ConfigError if `out` lies within a result."""
    if Path(os.path.realpath(out)).is_relative_to(folder.resolve()):
        raise ConfigError(f"{out} would change the result {folder}; name a new folder outside of it")


def require_unchanged(folder: Path) -> None:
    """Raise ConfigError if a result differs from its record."""
    if find_changes(folder):
        raise ConfigError(
            f"{folder} was modified after its run; `sentinel model verify {folder}` lists the changes, "
            "so undo them in a copy, and use that"
        )
