"""`callboard new`: create a sample application."""

import re
from importlib.resources import files
from pathlib import Path

import click

from callboard.cli.terminal import echo, fill_template
from callboard.util.text import format_command

APPLICATION = files("callboard.cli") / "application"
NAME = "NAME"
"""The placeholder for the application's name in the files."""

NEXT = """\
Created a sample application in {directory}. Start it with a local server:

  {enter}
  callboard dev -- python app.py    # if a server is running: python app.py

In another terminal, call an actor every second:

  python call.py

Its test needs no server:

  pip install pytest pytest-asyncio
  pytest
"""


@click.command()
@click.argument("directory", metavar="NAME", type=click.Path(path_type=Path))
def new(directory: Path) -> None:
    """Create a sample application in a new directory. It includes a host, a client and a test."""
    if not re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?", directory.name):
        raise click.UsageError(f"NAME {directory.name!r} must consist of letters, digits, dots, dashes and underscores")
    try:
        directory.mkdir(parents=True)
        for name in ("app.py", "call.py", "test_app.py", "pyproject.toml"):
            text = (APPLICATION / name).read_text(encoding="utf-8")
            (directory / name).write_text(text.replace(f'"{NAME}"', f'"{directory.name}"'), encoding="utf-8")
    except OSError as error:
        raise click.ClickException(f"cannot write {error.filename or directory}: {error.strerror}") from None
    echo(*fill_template(NEXT, directory=directory, enter=format_command("cd", directory)))
