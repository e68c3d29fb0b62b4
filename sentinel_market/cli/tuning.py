"""The dialogue of `sentinel tune` and `sentinel job continue`: it shows the quote, asks, and calls `Client`.

Start reading at `confirm_and_train`. A job runs on the joined network, or with a `LocalClient` in this process.
This module imports torch, so `tune` and `job` import it lazily.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any

from sentinel_market.cli.common import CommandContext
from sentinel_market.cli.job_output import (
    ProgressPrinter,
    print_line,
    quote_json,
    result_json,
    show_answers,
    show_result,
)
from sentinel_market.cli.output import format_paragraph
from sentinel_market.cli.prompts import confirm, ensure_identity, use_join_line
from sentinel_market.network.identity import choose_submitter
from sentinel_market.submitter import Client, Options, Quote, read_options
from sentinel_market.submitter.client import DivergedError, JobRefusedError, LocalClient
from sentinel_market.submitter.quoting.quote import EarlierJob
from sentinel_market.submitter.quoting.summary import LABEL_COLUMNS
from sentinel_market.submitter.receipt import ResultReceipt
from sentinel_market.train.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES
from sentinel_market.train.evaluation.metrics import Evaluation, choose_shown, evaluate_result
from sentinel_market.train.evaluation.trackers import CurveReporter, require_trackers
from sentinel_market.train.models.hub import HubUnreachableError
from sentinel_market.train.output.folder import find_unused_folder, require_empty_folder
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError, InsufficientMemoryError, RecoverableError, SentinelError
from sentinel_market.utils.interrupts import interruptible


@dataclass(frozen=True, kw_only=True)
class RunFlags:
    """The flags that control the command itself. All other flags are fields of `Options`.

    Attributes:
        out: The folder for the result. None chooses an unused one.
        merge: Whether to write the full model instead of only the LoRA adapter.
        network: The join line (`https://HOST:PORT#DIGEST`) of a network to join first.
        local: Whether to train in this process, even if a network is joined.
        key: The name of the identity (a pair of keys) that pays. It is empty for the default one.
        yes: Whether to start without asking.
        quote_only: Whether to stop after the quote (`--dry-run`).
        report_to: The trackers that get the loss curves: `tensorboard`, `wandb`, or both.
    """

    out: Path | None
    merge: bool
    network: str | None
    local: bool
    key: str
    yes: bool
    quote_only: bool
    report_to: tuple[str, ...]


def parse_flags(flags: Mapping[str, Any]) -> tuple[RunFlags, Options]:
    """Split the flags into the command's own and the job's options. A flag overrides the file of `--config`."""
    given = dict(flags)
    run = RunFlags(**{field.name: given.pop(field.name) for field in fields(RunFlags)})
    config = given.pop("config")
    given["map"] = ",".join(given.get("map", ())) or None
    given["verifiers"] = _split_commas(given["verifiers"]) or None
    given["allowed_workers"] = _split_commas(given["allowed_workers"]) or None
    for name in ("graders", "metrics"):
        given[name] = given.get(name) or None
    for name in ("target_modules", "trainable_tokens"):
        given[name] = _split_commas(given.get(name, ())) or None
    if given["trainable_tokens"] == ("none",):
        given["trainable_tokens"] = ()
    given = {name: value for name, value in given.items() if value is not None}
    options = read_options(config) if config else Options()
    if "epochs" in given:
        options = replace(options, steps=None)  # Otherwise the file's steps would override the flag.
    if "objective_args" in given:
        given["objective_args"] = (options.objective_args or {}) | given["objective_args"]
    return run, replace(options, **given)


def _split_commas(values: Sequence[str]) -> tuple[str, ...]:
    """Return the items of a flag that may be repeated, and may hold several with commas between them."""
    return tuple(item.strip() for value in values for item in value.split(","))


def prepare_run(context: CommandContext, run: RunFlags) -> None:
    """Check the command's own flags, and join the network of --network."""
    require_trackers(run.report_to)
    if run.network is not None and run.local:
        raise ConfigError("--network contradicts --local; remove one of them")
    if run.network is not None:
        use_join_line(context, run.network)


def open_client(context: CommandContext, run: RunFlags) -> Client:
    """Return a client of the joined network, or a local client with --local or if no network is joined.

    Only a missing network file at the default path means that none is joined. A broken symlink, or a missing file at
    another path, leads to an error instead of a local run.
    """
    path = context.settings.network_file
    has_no_network = path == context.settings.home / "network.json" and not path.exists() and not path.is_symlink()
    return Client.local(context.settings) if run.local or has_no_network else Client(run.key, context.settings)


def unlocked_client(context: CommandContext, key: str) -> Client:
    """Return a client of the joined network that has the password of the identity `key`. It may ask the user."""
    client = Client(key, context.settings)
    client.use_password(context.get_password(client.identity.name))
    return client


def unlock_for_adapter(context: CommandContext, client: Client, options: Options) -> None:
    """Give the client its password before the quote, if that downloads the adapter of a job."""
    if (options.adapter or "").isdecimal() and not isinstance(client, LocalClient):
        client.use_password(context.get_password(client.identity.name))


def quote_or_advise(client: Client, model: str | None, data: str, *, options: Options) -> Quote:
    """Return the quote for a model, or with None for a tiny random one. If the hub is down, advise --offline."""
    if model is None and OBJECTIVES[options.objective or DEFAULT_OBJECTIVE].needs_whole_model:
        raise ConfigError(f"the objective {options.objective} needs a pretrained model; leave out --offline")
    try:
        return client.quote(tiny_model() if model is None else model, data, options)
    except HubUnreachableError as error:
        raise HubUnreachableError(f"{error}. To try it all with a tiny model, add --offline") from None


def find_checkpoint(context: CommandContext, job: str, *, key: str, best: bool) -> EarlierJob:
    """Return the checkpoint of a job that is named by its number or by its result folder."""
    if not job.isdecimal():
        return Client(key, context.settings).read_checkpoint(job, best=best)
    if best:
        raise ConfigError(f"--best needs a result folder; write one with `sentinel job pull {job} FOLDER`")
    _ = context.reader  # A missing network is reported before a missing key.
    with unlocked_client(context, key) as client:
        history = client.history(int(job))
        for steps in history.unaudited:
            print_line(context, format_paragraph(steps.describe(history.job.number, history.job.terms.replicas)))
        return client.fetch_checkpoint(int(job))


def confirm_and_train(context: CommandContext, client: Client, quote: Quote, *, run: RunFlags) -> None:
    """Show the quote, ask, train, and show the result."""
    out = run.out or find_unused_folder(Path(quote.spec.name))
    require_empty_folder(out)
    if not _ask_to_start(context, client, quote, out=out, run=run):
        return
    if not quote.is_local_run:
        client.use_password(context.get_password(client.identity.name))

    train = _train_locally if quote.is_local_run else _train_on_network
    with closing(CurveReporter(run.report_to, quote.spec, run_name=out.name)) as curves:
        receipt = train(context, client, quote, out=out, run=run, curves=curves)
    cost = 0 if quote.is_local_run else client.cost(receipt.job_number)
    client.close()

    show_result(context, out, receipt)
    if not quote.is_local_run:
        print_line(context, f"It cost {show_amount(cost)}{' of test money' if quote.workload.machines.local else ''}.")
    evaluation = _evaluate(context, quote, out)
    comparisons = choose_shown(evaluation.comparisons)
    show_answers(context, comparisons, evaluation.metrics)
    if context.as_json:
        receipt = receipt.model_copy(update={"metrics": evaluation.metrics})
        answers = [asdict(comparison) for comparison in comparisons]
        context.print_result(result_json(out, receipt) | {"cost": str(cost), "answers": answers}, "")


def _evaluate(context: CommandContext, quote: Quote, out: Path) -> Evaluation:
    """Answer held-out prompts with the result. Metrics that do not fit the device are skipped, as the quote warns."""
    if quote.options.metrics:
        print_line(context, "Measuring the metrics ...")
    try:
        return evaluate_result(quote, out)
    except InsufficientMemoryError as error:
        print_line(context, format_paragraph(f"The metrics are skipped, because {error}."))
        return Evaluation(metrics=(), comparisons=())


def _train_locally(
    context: CommandContext, client: Client, quote: Quote, *, out: Path, run: RunFlags, curves: CurveReporter
) -> ResultReceipt:
    """Train in this process, and write the result. After Ctrl-C or a divergence, it has the steps so far."""
    number = client.tune(quote)
    try:
        with interruptible():
            _follow(context, client, number, run=run, curves=curves)
    except KeyboardInterrupt:
        print_line(context, "\nTraining stops here.")
        print_line(context, _save_unfinished(context, client, number, out=out, run=run, options=quote.options))
        raise
    except DivergedError:
        try:
            show_result(context, out, client.result(number, out, merge=run.merge))
        except SentinelError as error:
            print_line(context, format_paragraph(f"No model was written: {error}."))
        raise
    try:
        return client.result(number, out, merge=run.merge)
    except ConfigError:
        print_line(context, "The same command resumes from the last saved checkpoint, also with another --out.")
        raise


def _save_unfinished(
    context: CommandContext, client: Client, number: int, *, out: Path, run: RunFlags, options: Options
) -> str:
    """Write the result of a local run that was interrupted, and return how to go on."""
    try:
        receipt = client.result(number, out, merge=run.merge)
    except SentinelError as error:
        return format_paragraph(f"No model was written: {error}. To resume, run the same command again.")
    show_result(context, out, receipt)
    if receipt.steps == receipt.spec.training.steps:
        return "All its steps were done."
    return f"To resume: {_continue_command(str(out), out=find_unused_folder(out), run=run, options=options)} --local"


def _continue_command(job: str, *, out: Path, run: RunFlags, options: Options) -> str:
    """Return the command that continues a job, with the user's flags that a job does not inherit."""
    words = ["sentinel", "job", "continue", job, "--out", str(out)]
    if run.merge:
        words.append("--merge")
    if options.device is not None:
        words += ["--device", options.device]
    if options.budget is not None:
        words += ["--budget", options.budget]
    for metric in options.metrics:
        words += ["--metric", metric]
    if options.metric_examples is not None:
        words += ["--metric-examples", str(options.metric_examples)]
    if options.max_tokens is not None:
        words += ["--max-tokens", str(options.max_tokens)]
    for tracker in run.report_to:
        words += ["--report-to", tracker]
    return shlex.join(words)


def _train_on_network(
    context: CommandContext, client: Client, quote: Quote, *, out: Path, run: RunFlags, curves: CurveReporter
) -> ResultReceipt:
    """Post the job, follow it, and write its result. After Ctrl-C the job goes on, and the user is told so."""
    number = client.tune(quote, wait=False)
    key = f" --key {client.identity.name}"
    merge = " --merge" if run.merge else ""
    pull = f"  get the model:  sentinel job pull {number} {shlex.quote(str(out))}{merge}{key}"
    try:
        print_line(context, f"Job {number} is posted. Watch it in a browser: {client.coordinator.url}/#/job/{number}")
        _follow(context, client, number, run=run, curves=curves)
        return client.result(number, out, merge=run.merge)
    except KeyboardInterrupt:
        print_line(
            context,
            f"\nJob {number} keeps running in the background.\n  follow it:      sentinel job watch {number}{key}",
        )
        print_line(context, f"{pull}\n  stop it:        sentinel job close {number}{key}")
        raise
    except JobRefusedError:
        raise
    except SentinelError as error:
        print_line(context, f"\nIf job {number} has a checkpoint:\n{pull}")
        if not isinstance(error, DivergedError):
            command = _continue_command(str(number), out=out, run=run, options=quote.options)
            print_line(context, f"  resume it:      {command}{key}")
        raise
    finally:
        with suppress(RecoverableError):
            for sentence in client.describe_pending_refunds():
                print_line(context, format_paragraph(sentence))


def _follow(context: CommandContext, client: Client, number: int, *, run: RunFlags, curves: CurveReporter) -> None:
    with ProgressPrinter(context) as printer:
        for progress in client.follow(number):
            printer.show(progress)
            if run.report_to:
                with suppress(RecoverableError):
                    curves.report(client.read_curves(number))


def _ask_to_start(context: CommandContext, client: Client, quote: Quote, *, out: Path, run: RunFlags) -> bool:
    """Show a quote, and return whether the user agrees to it."""
    print_line(context, f"\n{quote}\n{'Result':{LABEL_COLUMNS}}{out}\n")
    if not run.quote_only:
        if not quote.is_local_run:
            _ensure_submitter(context, run)
            client.request_funds(quote)
        client.require_startable(quote)
        if run.yes or confirm("Start?", otherwise="nothing was started and nothing was paid"):
            return True
    context.print_result(quote_json(quote), "Nothing was started and nothing was paid.")
    return False


def _ensure_submitter(context: CommandContext, run: RunFlags) -> None:
    """Make the key that pays, if it is missing. Without a join line, a key that was named has to exist."""
    if not run.key or run.network is not None:
        ensure_identity(context, run.key or choose_submitter(context.keystore))
