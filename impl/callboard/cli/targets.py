"""The arguments that name an actor, an owned key or a shard."""

import functools
from collections.abc import Callable

import click

from callboard.cli.types import Name
from callboard.core.state.shards import SHARD_TYPE


def add_target_arguments(function: Callable[..., None]) -> Callable[..., None]:
    """Add the arguments TYPE ID, or a shard's number. The command receives `actor_type` and `actor_id`."""

    @click.argument("actor_type", metavar="TYPE|SHARD", type=Name())
    @click.argument("actor_id", metavar="[ID]", type=Name(may_be_blank=True), required=False)
    @functools.wraps(function)
    def command(*, actor_type: str, actor_id: str | None, **others: object) -> None:
        if actor_id is None:
            if not actor_type.isdecimal():
                raise click.UsageError(f"Missing argument 'ID': {actor_type!r} is not a shard's number")
            actor_type, actor_id = SHARD_TYPE, actor_type
        function(actor_type=actor_type, actor_id=actor_id, **others)

    return command
