"""HTML building blocks for reports."""

import re
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path

HERE = Path(__file__).parent
Cell = str | int | float


class Markup(str):
    """HTML that must not be escaped again."""

    __slots__ = ()


def render_document(title: str, body: str) -> str:
    """Render a page with inline style and script."""
    style, script = ((HERE / name).read_text() for name in ("style.css", "page.js"))
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>\n{style}</style></head>\n"
        f'<body><main>{body}</main><div id="clock"></div><script>\n{script}</script></body></html>\n'
    )


def render_section(name: str, title: str, about: str, body: str) -> str:
    """Render a section, or nothing if `body` is empty."""
    if not body:
        return ""
    introduction = f'<p class="soft">{about}</p>' if about else ""
    return f'<section id="{name}"><h2>{escape(title)}</h2>{introduction}{body}</section>'


def render_navigation(sections: Iterable[tuple[str, str, str]]) -> str:
    """Render links to the non-empty (name, title, content) sections."""
    return (
        "<nav>" + "".join(f'<a href="#{name}">{escape(title)}</a>' for name, title, body in sections if body) + "</nav>"
    )


def render_table(head: Sequence[str], rows: Iterable[Sequence[Cell]]) -> str:
    """Render a table with right-aligned numbers, or nothing if there are no rows."""
    cells = list(rows)
    if not cells:
        return ""
    numeric = [all(not isinstance(row[place], str) for row in cells) for place in range(len(head))]
    top = "".join(
        f"<th{' class=number' if numeric[place] else ''}>{escape(name)}</th>" for place, name in enumerate(head)
    )
    body = "".join("<tr>" + "".join(map(_render_cell, row)) + "</tr>" for row in cells)
    return f'<div class="scroll"><table><thead><tr>{top}</tr></thead><tbody>{body}</tbody></table></div>'


def _render_cell(value: Cell) -> str:
    if isinstance(value, str):
        return f"<td>{value if isinstance(value, Markup) else escape(value)}</td>"
    return f'<td class="number">{value:,}</td>'


def render_badge(verdict: str) -> Markup:
    """Render a verdict as a colored badge."""
    style = {"valid": "passed", "passed": "passed", "invalid": "failed", "failed": "failed"}.get(verdict, "unknown")
    return Markup(f'<span class="verdict {style}">{escape(verdict)}</span>')


def render_cards(entries: Iterable[tuple[str, str]]) -> str:
    """Render (value, name) pairs as headline statistics."""
    return (
        '<div class="cards">'
        + "".join(f"<div><b>{escape(v)}</b><span>{escape(n)}</span></div>" for v, n in entries)
        + "</div>"
    )


def render_prose(text: str) -> Markup:
    """Render a message that was written for the terminal, where backticks mark code."""
    return Markup(re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text)))


def render_list(items: Iterable[str]) -> str:
    """Render messages as a bulleted list."""
    return "<ul>" + "".join(f"<li>{render_prose(item)}</li>" for item in items) + "</ul>"


def render_preformatted(lines: Iterable[str]) -> str:
    """Render lines as a `<pre>` block."""
    return "<pre>" + "\n".join(map(escape, lines)) + "</pre>"
