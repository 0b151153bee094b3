"""Plain output of commands. Each argument is one line, so that no name can move the cursor or pose as a line."""

import json

import click

from callboard.util.text import escape_unprintable


def echo(*lines: str, err: bool = False) -> None:
    """Print lines, with control characters escaped, to standard output or standard error."""
    click.echo("\n".join(map(escape_unprintable, lines)), err=err)


def warn(text: str, *more_lines: str) -> None:
    """Print a warning to standard error, keeping it out of JSON output."""
    echo(f"Warning: {text}", *more_lines, err=True)


def print_json(value: object, *, indent: int | None = 2) -> None:
    """Print a value as JSON, which has escape sequences of its own."""
    click.echo(json.dumps(value, indent=indent))


def fill_template(template: str, **values: object) -> list[str]:
    """Return the lines of a `str.format` template. A newline in a value stays inside its line, for `echo` to escape."""
    return [line.format(**values) for line in template.splitlines()]
