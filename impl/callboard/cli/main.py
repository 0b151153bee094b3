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
from typing_extensions import override

MODULES = {
    "new": "new",
    "dev": "dev",
    "run": "run",
    "actor": "actor",
    "serve": "serve",
    "config": "config",
    "certificates": "certificates",
    "status": "query",
    "doctor": "doctor.command",
    "members": "query",
    "lookup": "query",
    "handoff": "namespaces",
    "cancel": "namespaces",
    "move": "namespaces",
    "drain": "namespaces",
    "cordon": "namespaces",
    "uncordon": "namespaces",
    "weight": "namespaces",
    "remove": "namespaces",
    "namespace": "namespaces",
    "store": "store",
    "backup": "backup",
    "inspect": "backup",
    "restore": "backup",
    "replica": "backup",
    "resize": "resize",
}
"""The module that defines each command, in the order shown by --help."""


class Commands(click.Group):
    """A command group that imports commands lazily and reports a full disk without a traceback."""

    @override
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(MODULES)

    @override
    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        # gRPC logs every failed TLS handshake, which the commands already report. It reads the variable on import.
        if cmd_name not in {"dev", "run"}:  # the application that these start would inherit it
            os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        return load_command(cmd_name) if cmd_name in MODULES else None

    @override
    def main(self, *args: Any, **keywords: Any) -> Any:
        try:
            return super().main(*args, **keywords)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT} or error.filename is not None:
                raise
            click.echo(f"Error: cannot write the output: {error.strerror}", err=True)
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # otherwise Python retries the flush and exits with 120
            sys.exit(1)


def _print_version(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if not is_given:
        return
    from callboard.version import VERSION  # imported late because it runs git

    click.echo(f"callboard {VERSION}")
    context.exit()


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_print_version, help="Show the version."
)
def main() -> None:
    """A placement service for virtual actors.

    Every option can be set through the environment as CALLBOARD_<COMMAND>_<OPTION>. Commands that connect to replicas
    also read CALLBOARD_ADDRESS, CALLBOARD_NAMESPACE, CALLBOARD_TLS_CA_FILE, CALLBOARD_TLS_CERT_FILE and
    CALLBOARD_TLS_KEY_FILE.

    Exit codes: 0 success, 1 rejected, 2 usage error, 3 unknown outcome (no replica responded, no quorum confirmed
    the response, or a failed call may have had an effect).
    """
    if isinstance(sys.stdout, io.TextIOWrapper):  # names may have characters that a terminal's encoding lacks
        sys.stdout.reconfigure(errors="backslashreplace")


@cache
def load_command(name: str) -> click.Command:
    """Import a command listed in MODULES and bind its options to environment variables."""
    command: click.Command = getattr(import_module(f"callboard.cli.{MODULES[name]}"), name)
    _assign_envvars(command, f"CALLBOARD_{name.upper()}")
    return command


def _assign_envvars(command: click.Command, prefix: str) -> None:
    """Bind each option, including those of subcommands, to the environment variable PREFIX_OPTION."""
    for option in command.params:
        if isinstance(option, click.Option):
            others = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
            names = [f"{prefix}_{name.lstrip('-').replace('-', '_').upper()}" for name in option.opts]
            option.envvar = [*names, *others]
    for name, inner in getattr(command, "commands", {}).items():
        _assign_envvars(inner, f"{prefix}_{name.replace('-', '_').upper()}")


if __name__ == "__main__":
    main()
