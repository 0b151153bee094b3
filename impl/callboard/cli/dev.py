"""The `callboard dev` command.

The server lives in `callboard.cli.dev_server` and is imported late, so that the first output appears immediately.
"""

import os
from pathlib import Path

import click

from callboard import __version__
from callboard.cli.terminal import echo
from callboard.cli.types import make_command_argument
from callboard.core.state.feature_levels import KNOWN_FEATURE_LEVEL
from callboard.transport.listener import AddressError, check_can_bind
from callboard.util.addresses import LOOPBACK
from callboard.util.stderr import queue_stderr
from callboard.util.text import quote
from callboard.util.typos import read_variable

PORT = 50005
CONSOLE_PORT = 8080


@click.command(context_settings={"allow_interspersed_args": False})
@click.option(
    "--port", default=PORT, show_default=True, type=click.IntRange(0, 65535), help="Port for hosts and routers."
)
@click.option(
    "--console-port",
    type=click.IntRange(0, 65535),
    help=f"Port of the console.  [default: {CONSOLE_PORT}, or a free one if that is taken]",
)
@click.option(
    "--data-dir", type=click.Path(path_type=Path), help="Data directory.  [default: ~/.local/state/callboard/dev]"
)
@click.option(
    "--feature-level",
    type=click.IntRange(1, KNOWN_FEATURE_LEVEL),
    help="Upgrade the data directory to this feature level. Releases that lack it can then no longer use the "
    "directory.  [default: the latest for an unused directory, otherwise unchanged]",
)
@click.option(
    "--all-users",
    is_flag=True,
    help="Admit every user of this machine, and not only you and root. Use this where the kernel does not say who a "
    "client is.",
)
@make_command_argument(required=False)
@click.pass_context
def dev(
    context: click.Context,
    *,
    port: int,
    console_port: int | None,
    data_dir: Path | None,
    feature_level: int | None,
    all_users: bool,
    command: tuple[str, ...],
) -> None:
    """Run a local development server.

    The server is a single replica without TLS. A host can pause in a debugger for a minute without losing its actors.

    If COMMAND is given, it runs with CALLBOARD_ADDRESS set. The server stops when COMMAND exits and returns its exit
    status.

    Each --data-dir is a separate cluster, as is `callboard serve`. To use a state store that another cluster owns, run
    `callboard dev -- callboard namespace take-store default`; with a new data directory, first run `namespace create
    default` in the same way. The store's actors become available once this server has run for two minutes.

    Example: callboard dev -- python app.py
    \f

    Raises:
        click.ClickException: A port is unavailable.
    """
    queue_stderr()
    try:
        check_can_bind("--port", LOOPBACK, port)
        check_can_bind("--console-port", LOOPBACK, console_port or 0)
    except AddressError as error:
        hint = "If a callboard server runs there, start your program without callboard dev. Otherwise use another port."
        raise click.ClickException(f"{error}. {hint}") from None
    console_port = _find_free_console_port() if console_port is None else console_port
    data_dir = data_dir or _find_state_home() / "callboard" / "dev"
    where = f"at {LOOPBACK}:{port}" if port else "at a free port"
    then = f", then {' '.join(map(quote, command))}" if command else ""
    echo(f"callboard {__version__} is starting a server {where}{then}", err=bool(command))
    from callboard.cli.dev_server import serve

    context.exit(serve(port, console_port, data_dir, feature_level, command, all_users=all_users))


def _find_state_home() -> Path:
    """Return the user's state directory, per the XDG Base Directory Specification. Raises click.UsageError."""
    try:
        named = Path(read_variable(os.environ, "XDG_STATE_HOME", is_path=True))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return named if named.is_absolute() else Path("~/.local/state").expanduser()


def _find_free_console_port() -> int:
    try:
        # macOS lets a loopback listener take the connections of a program that listens on all addresses.
        for host in (LOOPBACK, ""):
            check_can_bind("--console-port", host, CONSOLE_PORT)
    except AddressError:
        return 0
    return CONSOLE_PORT
