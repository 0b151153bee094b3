"""`callboard store`: maintain a state store without a cluster."""

import asyncio
import os
import re
from pathlib import Path

import click

from callboard.cli.errors import RejectedError, UnknownError
from callboard.cli.terminal import echo
from callboard.cli.types import DurationMs
from callboard.host.common.errors import StoreError
from callboard.host.stores.base import generate_store_id
from callboard.host.stores.direct import ChangeUnknownError, StoreSummary, change_store_id, summarize_store
from callboard.host.stores.postgres.url import DatabaseUrl, parse_url
from callboard.host.stores.sqlite.files import find_access_problem
from callboard.util.text import quote

query_timeout_option = click.option(
    "--timeout", "timeout_ms", type=DurationMs("1ms", "1h"), default="5s", show_default=True, help="Query timeout."
)


def parse_store(_context: click.Context, _option: click.Parameter, text: str) -> Path | DatabaseUrl:
    """Convert the value of --store to an existing file or a database URL."""
    if os.path.isfile(text):  # noqa: PTH113  # `Path.is_file` raises for a long URL
        return Path(text)
    if not re.search("[:@=]", text):  # anything else may contain a password, and must not be quoted
        if problem := find_access_problem(Path(text), writes=False):  # a private directory hides its files
            raise RejectedError(f"cannot access store {text}: {problem}")
        raise RejectedError(f"there is no file {text}: run this in the hosts' directory, or give its path with --store")
    try:
        return parse_url(text)
    except ValueError as error:
        raise click.BadParameter(f"neither a file nor a valid URL: {error}") from None


def _check_id(_context: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    from callboard.core.state.store_owners import is_durable  # late, since `actor` needs only `parse_store`

    if text is not None and not (re.fullmatch(r"[\w.-]{1,100}", text, re.ASCII) and is_durable(text)):
        raise click.BadParameter(f"{text!r:.80} is not the id of a durable store, such as postgres-0123456789abcdef")
    return text


@click.group()
def store() -> None:
    """Maintain a state store."""


@store.command("change-id")
@click.option(
    "--store",
    "target",
    metavar="FILE|URL",
    required=True,
    callback=parse_store,
    help="SQLite file or postgresql:// URL with one server. Pass a password in PGPASSWORD.",
)
@click.option("--to", metavar="ID", callback=_check_id, help="The former id, to undo a change.  [default: a new id]")
@click.option("--yes", is_flag=True, help="Do not prompt for confirmation.")
@query_timeout_option
def change_id(target: Path | DatabaseUrl, to: str | None, yes: bool, timeout_ms: int) -> None:
    """Change the id of a store that the cluster must not use.

    A copy of a store has the same id, so the cluster accepts the hosts of both, and they lose each other's writes. Run
    this on each test copy, and on the store that a move leaves behind. Exclusive namespaces then reject hosts that
    start with it. Nothing else changes, and running hosts continue.

    Example: callboard store change-id --store postgresql://app@old-db/shop
    \f

    Raises:
        click.UsageError: The URL has several servers.
        RejectedError: The id is unchanged.
        UnknownError: The id may have changed.
    """
    if isinstance(target, DatabaseUrl) and len(target.servers) > 1:
        raise click.UsageError(f"--store {target} has several servers: name only the one that you mean")
    new_id = to or generate_store_id("sqlite" if isinstance(target, Path) else "postgres")
    try:
        found = asyncio.run(summarize_store(target, timeout_ms))
        _print_plan(found, new_id)
        if new_id == found.id:
            echo("The store already has this id.")
            return
        echo("Exclusive namespaces that expect the current id will reject hosts that start", "with this store.")
        if not yes:
            click.confirm("Change the id?", abort=True)
        asyncio.run(change_store_id(target, found.id, new_id, timeout_ms))
    except ChangeUnknownError as error:
        raise UnknownError(str(error), f"The id may have changed. Repeat the command with --to {new_id}") from None
    except StoreError as error:
        raise RejectedError(str(error)) from None
    echo("The id has changed. To undo this, repeat the command with:")
    echo(f"    --to {quote(found.id)}")


def _print_plan(found: StoreSummary, new_id: str) -> None:
    namespaces = ", ".join(found.namespaces) or "none"
    facts = {"store": found.name, "namespaces": namespaces, "current id": found.id, "new id": new_id}
    for name, value in facts.items():
        echo(f"{name:12}{value}")
    echo()
