"""What all verbs share: the ``verb`` decorator, settings, keys, clients, output, errors and exit codes."""

from __future__ import annotations

import dataclasses
import json
import sys
import textwrap
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

import click

from sentinel_market.config import Settings, load_settings
from sentinel_market.domain.amounts import parse_amount, show_amount, use_decimals
from sentinel_market.errors import ConfigError, KeystoreError, SentinelError, UserError
from sentinel_market.machine import disk_trouble

if TYPE_CHECKING:  # all of these are slow to import; verbs that need them do it when they run
    from sentinel_market.chain.client import ChainClient
    from sentinel_market.chain.job_market import Job
    from sentinel_market.chain.network import Network
    from sentinel_market.chain.plan import Plan
    from sentinel_market.chain.signing import HotKey
    from sentinel_market.keys import Keystore
    from sentinel_market.wire.http_client import CoordinatorClient

EXIT_CODES: Final[Mapping[int, str]] = {
    0: "done",
    1: "unexpected trouble, or something that another try may mend",
    2: "a mistake in the command, a file, a setting or a key",
    3: "a contract refused the transaction",
    4: "the run cannot go on; money and finished work are safe",
    5: "the evidence gives another verdict than the one that it states",
    6: "the evidence or the model's folder proves nothing: something in it does not hold",
    130: "interrupted (Ctrl-C); what was sent stays sent, and the same command again tells its end",
}
DEVICE_HELP: Final = "Where torch computes, always in fp32: cpu, cuda, cuda:1. It has never been run on a GPU."
COLUMNS: Final = 80
_NARROWEST: Final = 24
"""A column of text is not wrapped to less than this."""
_F = TypeVar("_F", bound=Callable[..., Any])


class App:
    """What a verb works with. Everything is made when first asked for."""

    def __init__(self, *, as_json: bool = False, dry_run: bool = False) -> None:
        self.as_json = as_json
        self.dry_run = dry_run

    @cached_property
    def settings(self) -> Settings:
        """The environment, checked."""
        settings = load_settings()
        if settings.advice:
            self.note(settings.advice)
        return settings

    @cached_property
    def network(self) -> Network:
        """The network file, with the overrides of the environment. Amounts are of its token from then on."""
        from sentinel_market.chain.network import network_in_use

        network = network_in_use(self.settings)
        use_decimals(network.manifest.decimals)
        return network

    @cached_property
    def keystore(self) -> Keystore:
        """The keystores of this home."""
        from sentinel_market.keys import Keystore

        return Keystore(self.settings.keys_dir)

    @cached_property
    def reader(self) -> ChainClient:
        """A client that can only read."""
        from sentinel_market.chain.client import ChainClient

        client = ChainClient.connect(self.network)
        pause = client.access.pause_state()
        if pause.areas:
            self.note(
                f"the market is paused ({' and '.join(pause.areas)}), for {pause.until - client.head_time()} s more at "
                "most; all deadlines stand still until then"
            )
        return client

    @cached_property
    def plan(self) -> Plan:
        """What this verb sends, over all its clients; told before it is sent, or with --dry-run instead."""
        from sentinel_market.chain.plan import Plan

        return Plan(None if self.dry_run else lambda item: self.note(item.line()))

    def client(self, key: HotKey) -> ChainClient:
        """A client that sends as ``key``, with its journal, and says what before it does."""
        from sentinel_market.chain.client import ChainClient

        return ChainClient.connect(self.network, key=key, journal_dir=self.settings.journal_dir, plan=self.plan)

    def _planner(self, address: str) -> ChainClient:
        from sentinel_market.chain.client import ChainClient

        return ChainClient.connect(self.network, account=address, plan=self.plan)

    def cold(self, name: str) -> ChainClient:
        """A client that sends as the cold account of an identity. Checks the chain before it asks for a password."""
        identity = self.keystore.get(name)
        if self.dry_run:
            return self._planner(identity.account)
        _ = self.reader
        return self.client(self.keystore.open_cold(name, self.password(name)))

    def hot(self, name: str) -> ChainClient:
        """A client that sends as the hot key of an identity."""
        identity = self.keystore.get(name)
        if self.dry_run:
            return self._planner(identity.hot)
        _ = self.reader
        return self.client(self.keystore.open_hot(name, self.password(name)))

    def account(self, name_or_address: str) -> str:
        """An account: an address as it is, or that of an identity."""
        if name_or_address.startswith("0x"):
            return address(name_or_address)
        return self.keystore.get(name_or_address).account

    @cached_property
    def _names(self) -> dict[str, str]:
        try:
            return {one.account.lower(): one.name for one in self.keystore.identities()}
        except KeystoreError as error:  # a damaged key must not stop a command that only reads
            self.note(f"names are not shown: {error}")
            return {}

    def name_of(self, account: str) -> str:
        """An account for people: its name where this home has its key, else both ends of its address."""
        return self._names.get(account.lower(), f"{account[:8]}..{account[-4:]}")

    @cached_property
    def coordinator(self) -> CoordinatorClient:
        """The coordinator of the network."""
        from sentinel_market.wire.http_client import CoordinatorClient

        return CoordinatorClient(self.network.require_coordinator())

    def amount(self, text: str) -> int:
        """Whole tokens of the network as typed by a person, in base units; ConfigError when it is no amount."""
        decimals = self.network.manifest.decimals
        try:
            return parse_amount(text, decimals)
        except ValueError as exc:
            raise ConfigError(f"{exc}; give whole tokens, such as {'100 or 12.5' if decimals else '100'}") from None

    def password(self, name: str, *, new: bool = False) -> str:
        """The keystore password: SENTINEL_PASSWORD, its file, or asked for on a terminal."""
        found = self.settings.password.read()
        if found is not None:
            return found
        if not sys.stdin.isatty():
            raise KeystoreError(
                f"the password of {name} is needed and there is no terminal to ask on; set SENTINEL_PASSWORD or "
                "SENTINEL_PASSWORD_FILE"
            )
        answer: str = click.prompt(f"Password of {name}", hide_input=True, confirmation_prompt=new, err=True)
        return answer

    def emit(self, data: Mapping[str, Any] | Sequence[Any], text: str) -> None:
        """Print a result: ``data`` with --json, else ``text``. With --dry-run there is none."""
        if self.dry_run:
            return
        click.echo(json.dumps(plain(data), indent=2) if self.as_json else text)

    def show_plan(self) -> None:
        """Print what would be sent."""
        click.echo(json.dumps(self.plan.to_json(), indent=2) if self.as_json else self.plan.text())

    def say(self, text: str) -> None:
        """One line of a verb that runs for long; with --json one object a line."""
        click.echo(json.dumps({"say": text}) if self.as_json else text)

    def note(self, text: str) -> None:
        """Say something on the way, for people only."""
        if not self.as_json:
            click.echo(text, err=True)


def job_or_fail(app: App, job_id: int) -> Job:
    """A job; ConfigError when it was never posted."""
    found = app.reader.market.job(job_id)
    if found.state == "none":
        raise ConfigError(f"there is no job {job_id} on this chain; see `sentinel job list`")
    return found


def address(text: str) -> str:
    """A checksummed address; ConfigError when it is none, or when its capitals say that a digit is wrong (EIP-55)."""
    from sentinel_market.chain.signing import checksum_address

    try:
        raw = bytes.fromhex(text.removeprefix("0x"))
    except ValueError:
        raw = b""
    if len(raw) != 20:
        raise ConfigError(f"{text!r} is not an address: 0x and 40 hex digits")
    digits = text.removeprefix("0x")
    found = checksum_address(raw)
    if digits not in (digits.lower(), digits.upper()) and digits != found.removeprefix("0x"):
        raise ConfigError(f"{text} is mistyped: its capital letters do not fit its digits; copy it again")
    return found


def tokens(base_units: int) -> str:
    """An amount for a table whose heading names the unit."""
    return show_amount(base_units, unit=False)


def plain(value: Any) -> Any:
    """As JSON: big integers (amounts) as decimal strings, bytes as hex, dataclasses as objects."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, bool) or value is None:
        return value
    if isinstance(value, int):
        return value if -(2**53) < value < 2**53 else str(value)
    if isinstance(value, bytes):
        return "0x" + value.hex()
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    return value if isinstance(value, float) else str(value)


def wrapped(text: str) -> str:
    """A paragraph within 80 columns. Control characters are replaced: the text may be a stranger's."""
    return "\n  ".join(_wrap("".join(c if c.isprintable() else "?" for c in text), COLUMNS - 2))


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(text, width, break_on_hyphens=False) or [""]


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """A table within 80 columns. Long cells wrap between words. Where that is not enough, each row becomes a block of
    labelled lines, so that addresses and digests stay whole for copying."""
    lines = [list(header), *([str(cell) for cell in row] for row in rows)]
    columns = list(zip(*lines, strict=True))
    widths = [max(1, *map(len, column)) for column in columns]
    least = [max([_NARROWEST, *map(len, " ".join(column).split())]) for column in columns]
    while sum(widths) + 2 * (len(widths) - 1) > COLUMNS:
        spare, index = max((width - least[index], index) for index, width in enumerate(widths))
        if spare <= 0:
            return "\n\n".join(_block(header, line) for line in lines[1:])
        widths[index] -= 1
    return "\n".join(_row(line, widths) for line in lines)


def _row(cells: Sequence[str], widths: Sequence[int]) -> str:
    parts = zip_longest(*map(_wrap, cells, widths), fillvalue="")
    return "\n".join("  ".join(map(str.ljust, part, widths)).rstrip() for part in parts)


def _block(header: Sequence[str], cells: Sequence[str]) -> str:
    label = max(1, *map(len, header))
    return "\n".join(_row(pair, (label, COLUMNS - label - 2)) for pair in zip(header, cells, strict=True) if pair[1])


def verb(
    group: click.Group, name: str, *, example: str, json_flag: bool = True, sends: bool = False
) -> Callable[[_F], click.Command]:
    """A command of a group: adds ``--json`` and an example, and passes an ``App`` as the first argument.

    ``json_flag=False`` for a verb whose own ``--json`` names a file. ``sends`` adds ``--dry-run``: what the verb would
    send is shown and not sent.
    """

    def wrap(function: _F) -> click.Command:
        def run(*args: Any, as_json: bool = False, dry_run: bool = False, **kwargs: Any) -> Any:
            app = App(as_json=as_json, dry_run=dry_run)
            if dry_run:
                return _planned(app, function, *args, **kwargs)
            result = function(app, *args, **kwargs)
            for call in app.plan.at_end:
                call()
            return result

        run.__doc__ = function.__doc__
        run.__click_params__ = getattr(function, "__click_params__", [])  # type: ignore[attr-defined]
        if sends:
            text = "Say what would be sent and what it would cost, and send nothing."
            run = click.option("--dry-run", is_flag=True, help=text)(run)
        if json_flag:
            run = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")(run)
        return group.command(name, epilog=epilog(example))(run)

    return wrap


def _planned(app: App, function: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
    from sentinel_market.chain.plan import NothingSent

    try:
        function(app, *args, **kwargs)
    except NothingSent:
        app.note("what follows depends on what is not sent")
    app.show_plan()


def epilog(example: str) -> str:
    """What stands below the options of a verb."""
    lines = [line.strip() for line in example.strip().splitlines()]
    return "\b\nExample:\n" + "\n".join(f"  {line}" for line in lines)


def wants_json(root: click.Group, given: Sequence[str]) -> bool:
    """Whether a command line asks for JSON on the standard output: its verb's ``--json`` is a flag, or names ``-``."""
    if "--json" not in given:
        return False
    command: click.Command = root
    for word in given:
        if isinstance(command, click.Group):
            command = command.get_command(click.Context(command), word) or command
    named = [one for one in command.params if isinstance(one, click.Option) and "--json" in one.opts]
    if not named or named[0].is_flag:
        return True
    return given[given.index("--json") + 1 :][:1] == ["-"]


def run_cli(root: click.Group, args: Sequence[str] | None, prog_name: str | None) -> NoReturn:
    """Run a command line and end the process with the documented exit code."""
    given = list(sys.argv[1:] if args is None else args)
    as_json = "--json" in given
    code = 1
    try:
        as_json = wants_json(root, given)
        result = click.Group.main(root, args=given, prog_name=prog_name or root.name, standalone_mode=False)
        code = result if isinstance(result, int) else 0
    except click.ClickException as exc:
        code = exc.exit_code
        _report(as_json, "UsageError", exc.format_message(), code, exc.show)
    except (click.Abort, KeyboardInterrupt):
        code = 130
        _report(as_json, "Interrupted", "interrupted", code)
    except SentinelError as exc:
        code = exc.exit_code
        _trace()
        _report(as_json, type(exc).__name__, _listed(exc), code, extra=_details(exc))
    except BrokenPipeError:
        sys.stderr.close()  # nobody reads any more: no complaint about it either
        code = 1
    except OSError as exc:
        code = 2 if exc.filename else 1
        _trace()
        _report(as_json, type(exc).__name__, disk_trouble(exc), code)
    except Exception as exc:  # noqa: BLE001 - the last place where a bug can be turned into a message
        _trace()
        text = f"unexpected {type(exc).__name__}: {exc}; run again with SENTINEL_DEBUG=1 and report what it prints"
        _report(as_json, type(exc).__name__, text, code)
    sys.exit(code)


def _listed(exc: SentinelError) -> str:
    problems: list[str] = getattr(exc, "problems", [])
    if len(problems) < 2:
        return str(exc)
    return "several problems:\n" + "\n".join(f"  - {problem}" for problem in problems)


def _details(exc: SentinelError) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if hasattr(exc, "name"):
        found = {"contract_error": exc.name, "values": getattr(exc, "values", {})}
    if hasattr(exc, "problems"):
        found["problems"] = exc.problems
    return found


def _trace() -> None:
    try:
        debug = load_settings().debug
    except UserError:
        debug = False
    if debug:
        traceback.print_exc()


def _report(
    as_json: bool,
    kind: str,
    message: str,
    code: int,
    show: Callable[[], None] | None = None,
    extra: Mapping[str, Any] | None = None,
) -> None:
    if as_json:
        error = {"type": kind, "message": message, "exit_code": code, **plain(extra or {})}
        click.echo(json.dumps({"error": error}, indent=2))
    elif show is not None:
        show()
    else:
        click.echo(f"Error: {message}", err=True)
