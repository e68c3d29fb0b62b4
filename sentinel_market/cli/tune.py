"""The commands `sentinel tune` and `sentinel job continue`, which post a training job and follow it to its result.

This module declares their flags. The work is in `tuning.py`, which imports torch. So it is imported only when a command
runs, and `--help` stays fast.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar, get_args

import click

from sentinel_market.cli.common import DEFAULT_DEVICE_HELP, CommandContext, add_options, command
from sentinel_market.train.config.boundaries import ActivationBits
from sentinel_market.train.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES

Function = TypeVar("Function", bound=Callable[..., Any])
_PATH = click.Path(path_type=Path)
_BITS = click.Choice([2, 4, 8, 32])
_PRECISION = click.Choice(["fp32", "bf16"])


def _parse_objective_args(
    _context: click.Context, _option: click.Parameter, texts: tuple[str, ...]
) -> dict[str, float] | None:
    args = {}
    for text in texts:
        name, _, number = text.partition("=")
        try:
            args[name] = float(number)
        except ValueError:
            raise click.BadParameter(f"{text!r} is not a name and a number; write it like beta=0.2") from None
    return args or None


def _run_options(function: Function) -> Function:
    """Add the options that both commands have."""
    options = (
        click.option("--budget", metavar="AMOUNT", help="Maximum total cost. Default: what the job needs."),
        click.option("--out", type=_PATH, help="Output directory, which must be new or empty. Default: MODEL-tuned."),
        click.option("--merge", is_flag=True, help="Save the merged model instead of only the adapter."),
        click.option(
            "--network", metavar="LINE", help="Join line of the network to train on, which later commands remember."
        ),
        click.option(
            "--local", is_flag=True, help="Train on this machine. This is the default until you join a network."
        ),
        click.option("--device", help=f"For a local run, and for --metric. {DEFAULT_DEVICE_HELP}"),
        click.option("--key", default="", metavar="NAME", help="Key to pay with, if you have several."),
        click.option("--dry-run", "quote_only", is_flag=True, help="Print the quote and exit."),
        click.option("--yes", "-y", is_flag=True, help="Skip the confirmation prompt."),
        click.option(
            "--report-to",
            type=click.Choice(["tensorboard", "wandb"]),
            multiple=True,
            help="Log training and validation curves to this tracker. TensorBoard logs go to runs/.",
        ),
        click.option(
            "--config", type=_PATH, metavar="FILE", help="TOML file with training options, which flags override."
        ),
        click.option(
            "--objective-arg",
            "objective_args",
            metavar="NAME=NUMBER",
            multiple=True,
            callback=_parse_objective_args,
            help="Hyperparameter of the objective, such as beta=0.2 for DPO.",
        ),
        click.option(
            "--metric",
            "metrics",
            metavar="GRADER",
            multiple=True,
            help="Task metric to compute on the validation set before and after training, such as exact or number.",
        ),
        click.option(
            "--metric-examples", type=int, help="Maximum number of validation examples for --metric. Default: 200."
        ),
        click.option(
            "--max-tokens",
            type=int,
            help="Maximum completion length for GRPO (default: 256) and for --metric.",
        ),
        click.option(
            "--batch-size",
            type=int,
            help="Examples per step, or completions per step in GRPO. Default: about 8 examples, and more on a GPU.",
        ),
        click.option(
            "--learning-rate", type=float, help="Peak learning rate. Default: based on the model and the objective."
        ),
        click.option(
            "--bits", type=_BITS, help="Bit width of quantized gradients. Default: 8, or less on slow connections."
        ),
        click.option(
            "--activation-bits",
            type=click.Choice(get_args(ActivationBits)),
            help="Quantize the activations and gradients sent between pipeline stages.",
        ),
        click.option(
            "--audit",
            type=click.Choice(["all", "sample"]),
            help="Audit every step, or only flagged and random ones. Default: sample.",
        ),
        click.option(
            "--keep-history",
            is_flag=True,
            default=None,
            help="Pay to keep all updates, for `job pull --with-updates` and `--record`.",
        ),
        click.option(
            "--verifier",
            "verifiers",
            metavar="ADDRESS",
            multiple=True,
            help="Verifier to use; repeatable. Default: chosen by compute class, price and load.",
        ),
        click.option("--num-verifiers", type=int, help="Number of verifiers. Default: 1."),
        click.option(
            "--allow-workers",
            "allowed_workers",
            metavar="ADDRESS,...",
            multiple=True,
            help="Restrict the job and its data to these workers. Default: any worker.",
        ),
        click.option("--replicas", type=int, help="Number of data-parallel replicas (local SGD). Default: 1."),
        click.option(
            "--compute-class",
            metavar="CLASS",
            help="native, portable, or the name or id prefix of a compute class. Default: the best one online.",
        ),
        click.option(
            "--precision",
            type=_PRECISION,
            help="Dtype of matrix multiplications. Default: bf16 on GPUs, otherwise fp32.",
        ),
    )
    return add_options(function, options)


@command(
    "tune",
    example="""
sentinel tune HuggingFaceTB/SmolLM2-135M-Instruct chat.jsonl --budget 5
sentinel tune HuggingFaceTB/SmolLM2-135M-Instruct chat.jsonl --network https://market.example:8700#DIGEST
sentinel tune HuggingFaceTB/SmolLM2-135M-Instruct chat.jsonl --config job.toml --dry-run
sentinel tune HuggingFaceTB/SmolLM2-135M my-texts/ --epochs 2 --out my-model
sentinel tune HuggingFaceTB/SmolLM2-135M-Instruct sums.jsonl --objective grpo --grader number --max-tokens 16
""",
)
@click.argument("model")
@click.argument("data")
@_run_options
@click.option("--epochs", type=float, help="Number of training epochs. Default: 3.")
@click.option("--steps", type=int, help="Number of optimizer steps, which overrides --epochs.")
@click.option(
    "--map",
    metavar="COLUMNS",
    multiple=True,
    help="Column mapping, such as prompt=question,completion=answer or input=passage or ignore=label.",
)
@click.option(
    "--held-out",
    metavar="DATA|FRACTION",
    help="Validation set, or a fraction such as 0.1 or 0. Default: DATA's own split, or 5 % of it.",
)
@click.option(
    "--chat-template",
    metavar="FILE|none|fold-system",
    help=(
        "Jinja chat template to use instead of the model's. none trains on raw text, and fold-system moves the "
        "system message into the first user message."
    ),
)
@click.option(
    "--adapter",
    metavar="ADAPTER",
    help="LoRA adapter to start from: a directory, a Hub repository or a job number.",
)
@click.option(
    "--method", type=click.Choice(["lora", "full"]), help="Train a LoRA adapter (the default) or all weights."
)
@click.option(
    "--objective",
    type=click.Choice(list(OBJECTIVES)),
    help="; ".join(f"{name} {item.purpose}" for name, item in OBJECTIVES.items()) + f". Default: {DEFAULT_OBJECTIVE}.",
)
@click.option(
    "--grader",
    "graders",
    metavar="GRADER",
    multiple=True,
    help=(
        "Reward for GRPO: exact, number, contains, json, format or length, with settings as in 'number start=#### "
        "weight=3'. Repeat it for a weighted mean."
    ),
)
@click.option("--group-size", type=int, help="Completions per prompt in GRPO. Default: 8.")
@click.option("--temperature", type=float, help="Sampling temperature in GRPO. Default: 1.")
@click.option(
    "--quantization",
    type=click.Choice(["none", "nf4"]),
    help="nf4 quantizes the frozen base model to 4 bits (QLoRA). Default: as published.",
)
@click.option("--lora-rank", type=int, help="LoRA rank. Default: 16.")
@click.option(
    "--target-modules",
    metavar="NAME,...",
    multiple=True,
    help=(
        "Modules to apply LoRA to, such as q_proj,v_proj or experts. Default: all linear layers, or attention in a "
        "mixture-of-experts model."
    ),
)
@click.option(
    "--trainable-tokens",
    metavar="TOKEN,...",
    multiple=True,
    help="Also train the embeddings of these tokens, or none. Default: an untrained end-of-turn token.",
)
@click.option("--stages", type=int, help="Number of pipeline stages. Default: chosen by the quote.")
@click.option("--revision", help="Branch, tag or commit of the model. Default: the latest.")
@click.option("--seq-len", type=int, help="Sequence length in tokens. Default: based on the data.")
@click.option("--seed", type=int, help="Seed for weight initialization and data shuffling. Default: 0.")
@click.option(
    "--offline", is_flag=True, help="Train a tiny random model instead of MODEL, without downloading anything."
)
def tune(context: CommandContext, *, model: str, data: str, offline: bool, **flags: Any) -> None:
    """Fine-tune MODEL on DATA, after showing the estimated time and price.

    MODEL is a model on the Hugging Face Hub or a local directory. DATA is a file, a directory or a Hub dataset with
    conversations, prompt-completion pairs or plain text.
    """
    context.print_note("Reading the model and the data ...")
    from sentinel_market.cli import tuning
    from sentinel_market.cli.job_output import print_line

    run, options = tuning.parse_flags(flags)
    tuning.prepare_run(context, run)
    with tuning.open_client(context, run) as client:
        if offline:
            print_line(context, "Offline: training a tiny random model, which is only useful for trying the command.")
        tuning.unlock_for_adapter(context, client, options)
        quote = tuning.quote_or_advise(client, None if offline else model, data, options=options)
        tuning.confirm_and_train(context, client, quote, run=run)


@command("continue", example="sentinel job continue 1 --replicas 5\nsentinel job continue my-model --steps 50")
@click.argument("job")
@_run_options
@click.option("--steps", type=int, help="Number of steps to train. Default: the earlier job's remaining steps.")
@click.option("--best", is_flag=True, help="Resume from the directory's checkpoint with the lowest validation loss.")
def continue_job(context: CommandContext, *, job: str, best: bool, **flags: Any) -> None:
    """Resume training from the last checkpoint of JOB, which is a job number or a result directory.

    The new job inherits the training options, unless you override them. If the earlier job is yours and still open, it
    is closed, and any verifier that is no longer available is replaced.
    """
    from sentinel_market.cli import tuning

    run, options = tuning.parse_flags(flags)
    tuning.prepare_run(context, run)
    earlier = tuning.find_checkpoint(context, job, key=run.key, best=best)
    with tuning.open_client(context, run) as client:
        tuning.confirm_and_train(context, client, client.quote_continuation(earlier, options), run=run)
