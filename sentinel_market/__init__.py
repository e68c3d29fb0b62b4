"""Sentinel Market: a trainer for language models, and an open market that runs it on untrusted machines.

`tune` trains a model in one call, and `resume` continues one. Both import torch only when they are called, and the
market only with `network=`.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if sys.platform == "win32":  # This comes first, because many modules import fcntl.
    sys.exit("Sentinel Market does not run on native Windows; run `wsl --install`, and install it inside WSL2.")

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from sentinel_market.train.data.loading.sources import Data
    from sentinel_market.train.tune import TuneResult

__all__ = ["resume", "tune"]


def tune(
    model: str | Path,
    data: Data,
    *,
    out: str | Path | None = None,
    merge: bool = False,
    report_to: Collection[str] = (),
    network: str | bool = False,
    key: str = "",
    **options: Any,
) -> TuneResult:
    """Fine-tune a model, and save the result. It prints the plan, a progress bar, and a few answers.

    Example:
        ```python
        result = sentinel_market.tune("HuggingFaceTB/SmolLM2-135M-Instruct", "chat.jsonl", out="my-model", epochs=3)
        print(result.record.held_out_loss)
        ```

    Args:
        model: The name of a model on the Hugging Face Hub, or a folder.
        data: A path, the name of a Hub dataset, a list of dicts, a `datasets.Dataset` or a `DatasetDict`.
        out: A new or empty folder for the result. The default is `MODEL-tuned`.
        merge: Save the merged model instead of only the adapter.
        report_to: Any of "tensorboard" and "wandb", which then get the curves.
        network: The join line of a network to train on, or True for the one that you have joined. The job is paid
            without a confirmation, so it needs the option `budget`. By default this process trains, for free.
        key: The name of the key that pays, if you have several.
        **options: Any of the training options, such as `epochs=3` or `objective="dpo"`.

    Returns:
        The folder of the result, with its losses, metrics and sample answers.

    Raises:
        UserError: An option, the model or the data cannot be used. The message names the value and the way out.
        RecoverableError: The network does not answer. Another try may succeed, and never pays twice.
        FatalError: Training diverged, or the job ended before its last step.
    """
    if network or key or network == "":  # A key or an empty line must not lead to a local run unnoticed.
        from sentinel_market.submitter.tune import tune_on_network

        return tune_on_network(
            model, data, options, network=network, key=key, out=out, merge=merge, report_to=report_to
        )
    from sentinel_market.train.tune import tune_locally

    return tune_locally(model, data, options, out=out, merge=merge, report_to=report_to)


def resume(
    folder: str | Path,
    *,
    best: bool = False,
    out: str | Path | None = None,
    merge: bool = False,
    report_to: Collection[str] = (),
    **options: Any,
) -> TuneResult:
    """Continue training a result on this machine, with its optimizer state and its position in the data.

    Args:
        folder: The result of an earlier run or job.
        best: Continue from its checkpoint with the best held-out result instead of the last one.
        out: A new or empty folder for the new result.
        merge: Save the merged model instead of only the adapter.
        report_to: Any of "tensorboard" and "wandb", which then get the curves.
        **options: The options that differ from the earlier ones, such as `steps=50`. By default the remaining steps
            are trained.

    Returns:
        The folder of the new result, with its losses, metrics and sample answers.

    Raises:
        UserError: The folder is damaged, no steps remain, or an option is wrong or cannot change.
        FatalError: Training diverged.
    """
    from sentinel_market.train.tune import resume_locally

    return resume_locally(folder, options, best=best, out=out, merge=merge, report_to=report_to)
