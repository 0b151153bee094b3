"""`callboard config check`."""

from pathlib import Path

import click

from callboard.cli.errors import RejectedError
from callboard.cli.main import load_command
from callboard.cli.printing import print_facts
from callboard.cli.serve import build_settings
from callboard.server.health import list_certificate_problems
from callboard.system import SystemClock


@click.group()
def config() -> None:
    """Check configuration files for `callboard serve`."""


@config.command("check")
@click.argument("file", type=click.Path(path_type=Path))
def check(file: Path) -> None:
    """Validate FILE without starting a replica.

    Environment variables apply as they would for `callboard serve --config FILE`. Ports, the data directory, and the
    etcd CA, key and password are not checked.

    Exit codes: 0 valid, 1 a certificate is unusable or expires soon, 2 invalid settings.
    \f

    Raises:
        click.UsageError: The settings are invalid.
        RejectedError: A certificate has a problem.
    """
    arguments = ["--config", str(file)]
    try:
        with load_command("serve").make_context("callboard serve", arguments) as context:
            settings = build_settings(context, context.params)
    except click.UsageError as error:  # re-raise to show this command's usage instead of `serve`'s
        raise click.UsageError(error.format_message()) from None
    problems = list_certificate_problems(settings, SystemClock())
    if problems:
        raise RejectedError("; ".join(problems))
    tls = "TLS" if settings.tls or settings.sentry else "without TLS"
    facts = {
        "engine": settings.engine.name,
        "replicas": ", ".join(peer.replica_id for peer in settings.engine.peers),
        "data": str(settings.engine.data_dir or "in memory"),
        "services": f"{settings.listen_address or '*'}:{settings.port}, {tls}",
    }
    print_facts(f"replica {settings.replica_id}", facts, "table")
