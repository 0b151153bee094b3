"""Options that several commands share."""

import contextlib
import functools
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import click

from callboard.cli.errors import RejectedError, UnknownError
from callboard.cli.terminal import warn
from callboard.cli.types import Addresses, DurationMs, Name, Text, stack_decorators
from callboard.util.addresses import NAMESPACE_VARIABLE, REPLICA_DEFAULT, REPLICAS_VARIABLE

_WAIT = DurationMs("1ms", "1h")


def _warn_of_expiry(_context: click.Context, _option: click.Parameter, certificate: Path | None) -> Path | None:
    if certificate is not None:
        from callboard.transport.tls import check_certificate_dates  # late, like `AdminClient`

        not_after_s, problems = check_certificate_dates(certificate, time.time())
        if not_after_s and problems:  # `open_channel` reports an unreadable file
            warn(f"certificate {certificate} {problems[0]}")
    return certificate


def _pass_admin(function: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(function)
    def command(
        *,
        addresses: tuple[str, ...],
        timeout_ms: int,
        tls_ca_file: Path | None,
        tls_cert_file: Path | None,
        tls_key_file: Path | None,
        **others: object,
    ) -> None:
        from callboard.cli.admin import AdminClient  # late, since commands that only read a store need no gRPC

        function(admin=AdminClient(addresses, timeout_ms, tls_ca_file, tls_cert_file, tls_key_file), **others)

    return command


connection_options = stack_decorators(
    click.option(
        "--address",
        "addresses",
        type=Addresses(),
        default=REPLICA_DEFAULT,
        show_default=True,
        envvar=REPLICAS_VARIABLE,
        help="Replica addresses, tried in order.",
    ),
    *(
        click.option(
            f"--tls-{kind}-file",
            type=click.Path(path_type=Path),
            envvar=f"CALLBOARD_TLS_{kind.upper()}_FILE",
            callback=_warn_of_expiry if kind == "cert" else None,
            help=text,
        )
        for kind, text in (("ca", "CA bundle; enables TLS."), ("cert", "Client certificate."), ("key", "Client key."))
    ),
    click.option("--timeout", "timeout_ms", type=_WAIT, default="5s", show_default=True, help="Request timeout."),
    _pass_admin,
)
"""Options of all commands that connect to replicas. The command receives them as `admin`, an `AdminClient`."""
namespace_option = click.option(
    "--namespace",
    default="default",
    envvar=NAMESPACE_VARIABLE,
    show_default=True,
    type=Name(),
    help="Namespace to act on.",
)
output_option = click.option(
    "-o", "--output", type=click.Choice(["table", "json"]), default="table", show_default=True, help="Output format."
)
request_id_option = click.option(
    "--request-id",
    type=Text(),
    callback=lambda _context, _option, given: given or uuid.uuid4().hex,
    help="Idempotency key for retrying a change whose outcome is unknown.  [default: a new id]",
)
query_options = stack_decorators(connection_options, output_option)
"""Connection options plus --output."""


def add_watch_option(function: Callable[..., None]) -> Callable[..., None]:
    """Add --watch, which repeats the command until Ctrl-C, even after errors."""

    @click.option("--watch", "watch_ms", type=_WAIT, help="Refresh at this interval until Ctrl-C.")
    @functools.wraps(function)
    def command(*, watch_ms: int | None, **others: object) -> None:
        if watch_ms is None:
            function(**others)
            return
        try:
            while True:
                click.clear()  # does nothing in a pipe
                with contextlib.suppress(click.exceptions.Exit):
                    try:
                        function(**others)
                    except (RejectedError, UnknownError) as error:
                        error.show()
                time.sleep(watch_ms / 1000)
        except KeyboardInterrupt:
            click.get_current_context().exit(0)

    return command
