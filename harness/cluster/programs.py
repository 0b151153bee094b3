"""Finds programs that pip does not install."""

import os
import shutil
from pathlib import Path

import click

TOOLS = Path(__file__).resolve().parents[2] / ".tools"
"""What setup has installed. It comes before PATH, which may have a version that setup has replaced."""


class MissingProgramError(click.ClickException):
    """A required program, library or privilege is missing. The message says how to get it.

    A test that raises this is skipped and listed in the summary. If CI is set, the test fails instead.
    """


def suggest_package(package: str) -> str:
    """Return the hint for installing a Debian package, or its equivalent on a system without apt-get."""
    if shutil.which("apt-get"):
        return f"sudo apt-get install {package}"
    return f"install your system's equivalent of the Debian package {package}"


def find_program(name: str, how: str) -> str:
    """Return a program's path, or raise MissingProgramError with the installation hint `how`."""
    found = shutil.which(name, path=os.pathsep.join([str(TOOLS), os.environ["PATH"], "/usr/sbin"]))
    if found is None:
        raise MissingProgramError(f"no {name}: {how}")
    return found
