"""Table and JSON output for CLI commands. It imports protobuf late, because those that read a store need none."""

import errno
import os
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, override

import click
from rich import box
from rich.cells import cell_len, set_cell_size
from rich.console import Console, Group
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from callboard.cli.errors import UnknownError
from callboard.cli.terminal import echo, print_json, warn
from callboard.core.durations import format_duration_ms
from callboard.util.text import escape_unprintable

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from callboard.protos.generated import admin_pb2

NAMES_SHOWN_MAX = 10
FACT_LENGTH_MAX = 300
"""How much of a stored value a terminal shows."""


def build_table(rows: Sequence[Mapping[str, str | tuple[str, ...]]]) -> Table:
    """Build a table from rows keyed by column name, omitting empty columns. A tuple is a cell of several lines."""
    columns = [name for name in rows[0] if any(row[name] for row in rows)]
    return _make_table(columns, ([row[name] or "-" for name in columns] for row in rows), box.SIMPLE_HEAD)


def print_rows(console: Console, rows: Sequence[Mapping[str, str]], heading: str) -> None:
    """Print a table, or if its cells would wrap, each row as a paragraph under its cell in the column `heading`.

    A name or an address that wraps inside a cell cannot be copied.
    """
    table = build_table(rows)
    if console.measure(table, options=console.options.update_width(sys.maxsize)).maximum <= console.width:
        console.print(table)
        return
    for row in rows:
        console.print(row[heading], style="bold", soft_wrap=True)
        cells = "  ".join(f"{name}: {text}" for name, text in row.items() if text and name != heading)
        console.print(Padding.indent(cells, 2))


def print_columns(rows: Sequence[Mapping[str, str]]) -> None:
    """Print a table, or if it is wider than the terminal, each row as a paragraph.

    Unlike `print_rows`, this does not use rich, which would need seconds for many rows.
    """
    names = [name for name in rows[0] if any(row[name] for row in rows)]
    lines = [names, *([escape_unprintable(row[name] or "-") for name in names] for row in rows)]
    widths = [max(map(cell_len, column)) for column in zip(*lines, strict=True)]
    console, width = make_console(), sum(widths) + 2 * len(widths) - 2
    if width > console.width:
        echo(*(line for row in rows for line in _wrap_row(row, console.width)))
        return
    heading, *body = ("  ".join(map(set_cell_size, line, widths, strict=True)).rstrip() for line in lines)
    rule = "\N{BOX DRAWINGS LIGHT HORIZONTAL}" if console.encoding.startswith("utf") else "-"
    echo(heading, rule * min(width, shutil.get_terminal_size().columns), *body)


def _wrap_row(row: Mapping[str, str], width: int) -> list[str]:
    # A NUL, which no escaped cell contains, keeps each label on the line of its value.
    cells = "  ".join(f"{name}:\0{escape_unprintable(text)}" for name, text in row.items() if text)
    lines = textwrap.wrap(cells, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines]


def print_stored_facts(title: str, value: str, facts: Mapping[str, str | None]) -> None:
    """Print those facts that are not empty. A terminal gets the start of a long one, and a pipe or file all of it."""
    shown = {name: text for name, text in facts.items() if text}
    if _is_terminal():
        short = {name: text[:FACT_LENGTH_MAX] + "..." * (len(text) > FACT_LENGTH_MAX) for name, text in shown.items()}
        make_console().print(build_facts_table(title, value, short))
    else:  # rich would take minutes to lay out a large value
        width = max(map(len, (title, *shown)))
        echo(*(f"{name:{width}} {text}" for name, text in ((title, value), *shown.items())))


def build_facts_table(title: str, value: str, facts: Mapping[str, str]) -> Table:
    """Build a two-column table of names and values, headed by `title` and `value`."""
    return _make_table((title, value), facts.items(), None)


def _make_table(
    heading: Iterable[str], rows: Iterable[Iterable[str | tuple[str, ...]]], lines: box.Box | None
) -> Table:
    table = Table(box=lines, padding=(0, 1, 0, 0), pad_edge=False, show_edge=False)
    for column in heading:
        table.add_column(column, overflow="fold")  # never truncate a cell
    for row in rows:
        table.add_row(*(cell if isinstance(cell, str) else Group(*cell) for cell in row))
    return table


def format_duration(milliseconds: int) -> str:
    """Format a measured duration, rounded down: 3.2s, 1m30s."""
    step = 100 if milliseconds < 10_000 else 1000
    return format_duration_ms(milliseconds // step * step)


def format_timestamp(wall_ms: int) -> str:
    """Format Unix time in milliseconds as ISO 8601: 2026-12-25T18:30:08Z."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(wall_ms // 1000))


def format_age(seconds: int) -> str:
    """Format the age of an event: 45s ago, 3h20m ago."""
    return f"{format_duration(1000 * (max(1, seconds) if seconds < 600 else seconds // 60 * 60))} ago"


def format_times(count: int) -> str:
    """Return "once", or "3 times"."""
    return "once" if count == 1 else f"{count:,} times"


class _Console(Console):
    @override
    def render_str(self, text: str, **options: Any) -> Text:
        # rich passes every string through here, whether it is printed directly or in a table.
        return super().render_str(escape_unprintable(text), **options)

    @override
    def on_broken_pipe(self) -> None:
        # rich would exit with 1, which means "rejected".
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))


def make_console() -> Console:
    """Return a console for standard output. It escapes control characters, and does not interpret markup."""
    width = None if _is_terminal() else 100_000  # do not wrap output that goes to a pipe or file
    return _Console(width=width, markup=False, emoji=False, highlight=False)


def _is_terminal() -> bool:
    return sys.stdout is not None and sys.stdout.isatty()  # None if it is closed


def format_names(names: Sequence[str]) -> str:
    """Join the first `NAMES_SHOWN_MAX` names, and count the others."""
    more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
    return ", ".join(names[:NAMES_SHOWN_MAX]) + more


def print_reply(reply: Message, output: str, show: Callable[[Console], None]) -> None:
    """Print a reply as JSON, or with `show` as a table."""
    if output == "json":
        from google.protobuf.json_format import MessageToDict

        fields = MessageToDict(reply, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
        print_json(_unquote_numbers(fields, reply))
    else:
        show(make_console())


def print_change(reply: admin_pb2.ChangeReply, output: str, *done: str) -> None:
    """Print the reply to a change. The lines of `done` describe it, unless the leader has sent a text of its own."""
    print_reply(reply, output, lambda console: console.print(*([reply.text] if reply.text else done), sep="\n"))


def print_read_result(reply: Message, unconfirmed: str, output: str, show: Callable[[Console], None]) -> None:
    """Print the result of `read_linearizable`. If it is unconfirmed, warn and exit with code 3."""
    if unconfirmed:
        warn(unconfirmed)
    print_reply(reply, output, show)
    if unconfirmed:
        click.get_current_context().exit(UnknownError.exit_code)


def _unquote_numbers(printed: Any, value: Any) -> Any:
    """Return `printed`, the protobuf JSON form of `value`, with 64-bit integers as numbers instead of strings.

    Protobuf's own option still quotes integers above 2**53, which table versions exceed after a restore.
    """
    from google.protobuf.message import Message

    if isinstance(value, Message):
        return {name: _unquote_numbers(each, getattr(value, name)) for name, each in printed.items()}
    if isinstance(printed, list):
        return list(map(_unquote_numbers, printed, value, strict=True))
    return value if printed == str(value) else printed  # an enum keeps its name


def to_json_keys(facts: Mapping[str, int | str]) -> dict[str, int | str]:
    """Convert display labels to JSON keys."""
    return {name.replace(" ", "_"): value for name, value in facts.items()}


def print_facts(title: str, facts: Mapping[str, int | str], output: str) -> None:
    """Print name-value pairs as a table or as JSON."""
    if output == "json":
        print_json(to_json_keys(facts), indent=None)
        return
    make_console().print(build_facts_table(title, "", {name: str(value) for name, value in facts.items()}))
