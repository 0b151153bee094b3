"""Finds programs that pip does not install."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import click

PLACES = ("/usr/sbin", str(Path(__file__).resolve().parents[2] / ".tools"))
"""Where programs are besides PATH."""


class MissingProgramError(click.ClickException):
    """This computer lacks a program, a library or a right. The text names it, and says how to get it.

    A test that raises this is not run, and the summary of the tests names it; where CI is set it has failed.
    """


def find_program(name: str, how: str) -> str:
    """Return the path of a program. Raises MissingProgramError, with `how` to get it."""
    found = shutil.which(name, path=os.pathsep.join([os.environ["PATH"], *PLACES]))
    if found is None:
        raise MissingProgramError(f"no {name}: {how}")
    return found
