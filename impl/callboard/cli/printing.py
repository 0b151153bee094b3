"""Prints replies as tables, which are never cut, or as JSON for programs."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import click
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from rich import box
from rich.console import Console
from rich.table import Table

from callboard.core.durations import format_duration_ms

NAMES_SHOWN_MAX = 10


def build_table(rows: Sequence[Mapping[str, str]]) -> Table:
    """Make a table of rows, which have their values by column. It leaves out columns without any value."""
    columns = [name for name in rows[0] if any(row[name] for row in rows)]
    return _make_table(columns, ([row[name] or "-" for name in columns] for row in rows), box.SIMPLE_HEAD)


def build_facts_table(title: str, value: str, facts: Mapping[str, str]) -> Table:
    """Make a table of names and values, below a title and its value."""
    return _make_table((title, value), facts.items(), None)


def _make_table(heading: Iterable[str], rows: Iterable[Iterable[str]], lines: box.Box | None) -> Table:
    table = Table(box=lines, padding=(0, 1, 0, 0), pad_edge=False, show_edge=False)
    for column in heading:
        table.add_column(column, overflow="fold")  # long cells are folded, not cut
    for row in rows:
        table.add_row(*row)
    return table


def format_duration(milliseconds: int) -> str:
    """Return a measured time as people read it: 3.2s, 1m30s."""
    step = 100 if milliseconds < 10_000 else 1000
    return format_duration_ms(milliseconds // step * step)


def format_timestamp(wall_ms: int) -> str:
    """Return milliseconds since 1970 as people and programs read them: 2026-12-25T18:30:08Z."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(wall_ms // 1000))


def format_age(seconds: int) -> str:
    """Return a past time as people read it: 45s ago, 3h20m ago."""
    return f"{format_duration(1000 * (max(1, seconds) if seconds < 600 else seconds // 60 * 60))} ago"


def format_times(count: int) -> str:
    """Return "once", or "3 times"."""
    return "once" if count == 1 else f"{count:,} times"


def make_console() -> Console:
    """Return standard output without markup: names of hosts may look like it."""
    # In a pipe or file nothing is cut or folded.
    width = None if sys.stdout.isatty() else 100_000
    return Console(width=width, markup=False, emoji=False, highlight=False)


def escape_unprintable(text: str) -> str:
    """Escape control characters, which may stand in ids of actors, and which a terminal would obey."""
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def format_names(names: Sequence[str]) -> str:
    """Join the first `NAMES_SHOWN_MAX` names, and count the others."""
    more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
    return ", ".join(names[:NAMES_SHOWN_MAX]) + more


def print_reply(reply: Message, output: str, show: Callable[[Console], None]) -> None:
    """Print a reply as JSON, or with `show` as a table."""
    if output == "json":
        fields = MessageToDict(reply, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
        click.echo(json.dumps(_unquote_numbers(fields, reply), indent=2))
    else:
        show(make_console())


def _unquote_numbers(printed: Any, value: Any) -> Any:
    """Return `printed`, protobuf's JSON for `value`, with numbers where protobuf quotes integers of 64 bits.

    Protobuf's own option still quotes those above 2**53, and the versions of tables are that large after a restore.
    """
    if isinstance(value, Message):
        return {name: _unquote_numbers(each, getattr(value, name)) for name, each in printed.items()}
    if isinstance(printed, list):
        return list(map(_unquote_numbers, printed, value))
    return value if printed == str(value) else printed  # an enum keeps its name


def to_json_keys(facts: Mapping[str, int | str]) -> dict[str, int | str]:
    """Return the facts under names without spaces, and without explanations in parentheses."""
    return {name.partition(" (")[0].replace(" ", "_"): value for name, value in facts.items()}


def print_facts(title: str, facts: Mapping[str, int | str], output: str) -> None:
    """Print names and values, one pair a line."""
    if output == "json":
        click.echo(json.dumps(to_json_keys(facts)))
        return
    make_console().print(build_facts_table(title, "", {name: str(value) for name, value in facts.items()}))


def warn(text: str) -> None:
    """Print a warning on standard error, where it does not mix with JSON."""
    click.echo(f"Warning: {text}", err=True)
