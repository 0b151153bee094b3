"""Entry point of the `callboard` command."""

from __future__ import annotations

import errno
import io
import os
import sys
from functools import cache
from importlib import import_module
from typing import Any

import click

MODULES = {
    "new": "new",
    "dev": "dev",
    "run": "run",
    "serve": "serve",
    "config": "config",
    "certificates": "certificates",
    "status": "query",
    "doctor": "doctor.command",
    "members": "query",
    "lookup": "query",
    "handoff": "namespaces",
    "cancel": "namespaces",
    "drain": "namespaces",
    "cordon": "namespaces",
    "uncordon": "namespaces",
    "weight": "namespaces",
    "remove": "namespaces",
    "namespace": "namespaces",
    "backup": "backup",
    "inspect": "backup",
    "restore": "backup",
    "replica": "backup",
    "resize": "resize",
}
"""The module of each command, which has its name there, in the order in which people need them."""


class Commands(click.Group):
    """Imports the module of a command when the command runs, and reports a full disk in one line."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return list(MODULES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        return load_command(cmd_name) if cmd_name in MODULES else None

    def main(self, *args: Any, **options: Any) -> Any:
        try:
            return super().main(*args, **options)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT} or error.filename is not None:
                raise
            click.echo(f"Error: cannot write the output: {error.strerror}", err=True)
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # else Python tries again when it ends, and exits with 120
            sys.exit(1)


def _print_version(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if not is_given:
        return
    from callboard.version import VERSION  # asks git, which other commands can do without

    click.echo(f"callboard {VERSION}")
    context.exit()


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_print_version, help="Show the version."
)
def main() -> None:
    """A placement service for virtual actors.

    Every option can also be a variable, CALLBOARD_<COMMAND>_<OPTION>. All commands that ask replicas also
    read CALLBOARD_ADDRESS, CALLBOARD_TLS_CA_FILE, CALLBOARD_TLS_CERT_FILE and CALLBOARD_TLS_KEY_FILE.

    Exit codes: 0 done, 1 refused, 2 wrong usage, 3 unknown: no replica answered, or no quorum confirmed the answer.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):  # names may have characters that a terminal's encoding lacks
        sys.stdout.reconfigure(errors="backslashreplace")


@cache
def load_command(name: str) -> click.Command:
    """Import a command of MODULES, and name the variables of its options."""
    command: click.Command = getattr(import_module(f"callboard.cli.{MODULES[name]}"), name)
    _assign_envvars(command, f"CALLBOARD_{name.upper()}")
    return command


def _assign_envvars(command: click.Command, prefix: str) -> None:
    """Give each option a variable that is named as the option."""
    for option in command.params:
        if isinstance(option, click.Option):
            others = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
            names = [f"{prefix}_{name.lstrip('-').replace('-', '_').upper()}" for name in option.opts]
            option.envvar = [*names, *others]
    for name, inner in getattr(command, "commands", {}).items():
        _assign_envvars(inner, f"{prefix}_{name.replace('-', '_').upper()}")


if __name__ == "__main__":
    main()
