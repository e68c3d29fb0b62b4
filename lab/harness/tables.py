"""Tables of measurements."""

from collections.abc import Iterable, Sequence

from rich import box
from rich.console import Console
from rich.live import Live
from rich.table import Column, Table
from rich.text import Text

_WIDTH_IN_FILES = 250


def print_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a Markdown table. A terminal shows each row as it arrives, because a row can take minutes."""
    console = Console()
    if not console.is_terminal:
        console.width = _WIDTH_IN_FILES
    table = Table(*(Column(name, overflow="fold") for name in header), box=box.MARKDOWN)
    with Live(table, console=console, auto_refresh=False) as live:
        for row in rows:
            table.add_row(*(Text(str(cell)) for cell in row))
            live.refresh()
    if not console.is_terminal:
        console.line()  # Live ends its last line only on a terminal.
