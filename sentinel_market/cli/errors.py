"""Map every exception of a command to one message and a documented exit code."""

import io
import json
import os
import re
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import Any, Final, NoReturn

import click

from sentinel_market.cli.output import to_json
from sentinel_market.utils.errors import ConfigError, SentinelError, SpecError, TransactionRejectedError, UserError
from sentinel_market.utils.files import describe_os_error
from sentinel_market.utils.settings import load_settings
from sentinel_market.utils.text import HIDDEN_KEY, KEY_LIKE, escape_controls, format_problems

EXIT_CODES: Final[Mapping[int, str]] = {
    0: "done",
    1: "an unexpected error, or one that another try may fix",
    2: "a mistake in the command, a file, a setting or a key",
    3: "a contract refused the transaction",
    4: "the run cannot go on, or is no success; money and finished work are safe",
    6: "the evidence or the model's folder fails its check",
    130: "interrupted (Ctrl-C); sent transactions stay sent, and running the command again reports them",
}
EXTRAS: Final[Mapping[str, str]] = {
    **dict.fromkeys(("datasets", "pyarrow"), "tune"),
    **dict.fromkeys(("alembic", "cryptography", "fastapi", "prometheus_client", "sqlalchemy"), "network"),
    **dict.fromkeys(("cachetools", "starlette", "uvicorn"), "network"),
    **dict.fromkeys(("boto3", "botocore"), "s3"),
    "psycopg": "postgres",
    "valkey": "valkey",
    "tensorboard": "tensorboard",
    "wandb": "wandb",
}
"""For each optional package, the pip extra that installs it."""
_PIECE_DIGITS: Final = 12


def run_and_exit(root: click.Group, args: Sequence[str] | None, prog_name: str | None) -> NoReturn:
    """Run a command line, and end the process. A command may return its exit code."""
    args = list(sys.argv[1:] if args is None else args)
    try:  # `root.main` is overridden to call this function, so call the base class's method.
        result = click.Group.main(root, args=args, prog_name=prog_name or root.name, standalone_mode=False)
    except (Exception, KeyboardInterrupt) as caught:  # noqa: BLE001 - Here it becomes a message.
        error = _reword(caught, args)
        report = _describe_error(error)
        if _is_debugging():
            click.echo(_mask_keys(traceback.format_exc(), args), err=True, nl=False)
        as_json = "--json" in args
        _print_error(_mask_keys(_format_error(error, report, as_json=as_json), args), to_stderr=not as_json)
        sys.exit(report["exit_code"])
    sys.exit(result if isinstance(result, int) else 0)


def _print_error(text: str, *, to_stderr: bool) -> None:
    """Print an error without changing the exit code. If stdout is on a full disk, the error goes to stderr."""
    try:
        click.echo(text, err=to_stderr)
    except OSError as error:
        # click handles a closed pipe only while the command runs. Python would flush the stream again at exit.
        stream = sys.stderr if to_stderr else sys.stdout
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
        if not (to_stderr or isinstance(error, BrokenPipeError)):
            _print_error(text, to_stderr=True)


def _format_error(error: BaseException, report: Mapping[str, Any], *, as_json: bool) -> str:
    if as_json:
        return json.dumps({"error": to_json(report)}, indent=2)
    if isinstance(error, click.ClickException):
        shown = io.StringIO()
        error.show(shown)
        return shown.getvalue().removesuffix("\n")
    return f"Error: {report['message']}"


def _mask_keys(text: str, args: Sequence[str]) -> str:
    """Hide whatever may be a private key from the arguments or the settings, even if a message has shortened it.

    Digests and transaction hashes look like keys, so only what the user has entered is hidden.
    """
    settings = [value for name, value in os.environ.items() if name.startswith("SENTINEL_")]
    keys = " ".join(KEY_LIKE.findall(" ".join([*args, *settings]).lower()))

    def mask(match: re.Match[str]) -> str:
        digits = match[1].lower()
        pieces = (digits[start : start + _PIECE_DIGITS] for start in range(len(digits) - _PIECE_DIGITS + 1))
        return HIDDEN_KEY if any(piece in keys for piece in pieces) else match[0]

    return re.sub(r"(?:0x)?([0-9a-fA-F]+)", mask, text)


def _reword(error: BaseException, args: Sequence[str]) -> BaseException:
    """Give a way out to the error of a broken package, and to one of click."""
    from sentinel_market.utils.packages import describe_broken_package

    if _find_missing_extra(error) is None and (message := describe_broken_package(error)):
        return ConfigError(message)
    if not isinstance(error, (click.NoSuchCommand, click.NoSuchOption, click.BadParameter)) or error.ctx is None:
        return error
    from sentinel_market.cli.suggestions import describe_unknown_flags, suggest_command

    if isinstance(error, click.NoSuchCommand):
        message = f"{error.message} {suggest_command(error.command_name, error.ctx)}"
    elif isinstance(error, click.NoSuchOption):
        message = describe_unknown_flags(error.option_name, args, error.ctx)
    else:
        message = error.format_message().replace("a valid integer range", "a whole number")
    return click.UsageError(message, error.ctx)


def _describe_error(error: BaseException) -> dict[str, Any]:
    """Return the `error` object of `--json`. It always has `type`, `message` and `exit_code`."""
    if isinstance(error, click.ClickException):
        return {"type": "UsageError", "message": error.format_message(), "exit_code": error.exit_code}
    if isinstance(error, (click.Abort, KeyboardInterrupt)):
        return {"type": "Interrupted", "message": "interrupted", "exit_code": 130}
    if isinstance(error, SentinelError):
        return _describe_own_error(error)

    error_type = type(error).__name__
    if isinstance(error, OSError):  # An error that names a file counts as the user's mistake.
        exit_code = 2 if error.filename else 1
        return {"type": error_type, "message": describe_os_error(error), "exit_code": exit_code}
    if package := _find_missing_extra(error):
        fix = f"run your `pip install` line again with the extra [{EXTRAS[package]}]"
        return {"type": error_type, "message": f"this needs the package {package}; {fix}", "exit_code": 2}
    message = (
        f"unexpected {error_type}: {escape_controls(str(error))}; "
        "run again with SENTINEL_DEBUG=1 and report what it prints"
    )
    return {"type": error_type, "message": message, "exit_code": 1}


def _find_missing_extra(error: BaseException) -> str | None:
    """Return the key of `EXTRAS` that the error has not found, if any."""
    package = (error.name or "").partition(".")[0] if isinstance(error, ModuleNotFoundError) else None
    return package if package in EXTRAS else None


def _describe_own_error(error: SentinelError) -> dict[str, Any]:
    report = {"type": type(error).__name__, "message": str(error), "exit_code": error.exit_code}
    if isinstance(error, TransactionRejectedError):
        report |= {"contract_error": error.name, "values": error.values}
    if isinstance(error, SpecError):
        report["problems"] = error.problems
        report["message"] = format_problems(error.problems)
    return report


def _is_debugging() -> bool:
    try:
        return load_settings().debug
    except UserError:
        return False
