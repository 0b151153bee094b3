"""Formats terminal and Markdown tables, and updates generated sections of documents."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from rich import box
from rich.table import Table


def make_terminal_table(
    title: str, headings: Sequence[str], rows: Iterable[Iterable[object]], *, words: int = 1
) -> Table:
    """Return a terminal table with the first `words` columns aligned left and the rest right."""
    table = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for at, heading in enumerate(headings):
        table.add_column(heading, justify="left" if at < words else "right")
    for cells in rows:
        table.add_row(*map(str, cells))
    return table


def format_markdown_table(headings: Sequence[str], rows: Iterable[Iterable[object]], *, words: int = 100) -> str:
    """Return a Markdown table with the first `words` columns aligned left and the rest right."""
    alignment = ["---" if at < words else "--:" for at in range(len(headings))]
    return "\n".join(f"| {' | '.join(map(str, cells))} |" for cells in (headings, alignment, *rows))


def write_section(document: Path, begin: str, end: str, content: str) -> None:
    """Replace the text between a document's `begin` and `end` markers.

    Raises:
        ValueError: A marker is missing.
    """
    before, found_begin, rest = document.read_text(encoding="utf-8").partition(begin)
    _, found_end, after = rest.partition(end)
    if not found_begin or not found_end:
        raise ValueError(f"{document.name} has no {begin} followed by {end}")
    document.write_text(f"{before}{begin}\n\n{content}\n\n{end}{after}", encoding="utf-8")
