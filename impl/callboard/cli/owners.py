"""`callboard owners`: who owns each shard, slot or key, now or earlier, and why."""

import re
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from datetime import time as time_of_day
from typing import override

import click

from callboard.cli.admin import AdminClient, read_linearizable
from callboard.cli.errors import RejectedError
from callboard.cli.options import add_watch_option, namespace_option, query_options
from callboard.cli.printing import format_timestamp, print_columns, print_read_result
from callboard.cli.terminal import echo
from callboard.cli.types import Name
from callboard.core.durations import parse_duration_ms
from callboard.core.state.feature_levels import SHARDS_LEVEL
from callboard.core.state.shards import SHARD_TYPE
from callboard.protos.admin import get_terms
from callboard.protos.generated import admin_pb2

CLOCK_SKEW_S = 60
"""How far a time may lie in the future, because it was read from another machine's log."""
_UNIT_WORD = re.compile(r"(?<![a-z])(?:sec(?:ond)?|min(?:ute)?|h(?:ou)?r)s?(?![a-z])")


class PastTime(click.ParamType[int]):
    """A date and time, a time of day or an age, converted to Unix seconds."""

    name = "time"

    @override
    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        now = datetime.now().astimezone()
        try:
            moment = parse_time(str(value), now)
        except ValueError, OverflowError, OSError:
            self.fail(
                f"{value!r} is not a time such as 14:03, '14:03 UTC', 2027-01-09T14:03:20Z or '10m ago'", param, ctx
            )
        if moment > now + timedelta(seconds=CLOCK_SKEW_S):
            self.fail(f"{value} is in the future. A time without a zone is local: add UTC or Z", param, ctx)
        return max(1, int(moment.timestamp()))


def parse_time(text: str, now: datetime) -> datetime:
    """Return the moment that `text` names. A time of day is its latest occurrence, and one without a zone is local.

    Raises:
        ValueError: The text is neither an age, such as "10m" or "10 minutes ago", nor in ISO 8601 form, in which
            " UTC" may replace "Z".
    """
    age = _UNIT_WORD.sub(lambda unit: unit[0][0], text.strip().removesuffix("ago"))
    with suppress(ValueError):
        return now - timedelta(milliseconds=parse_duration_ms(re.sub(r" +(?![0-9.])|(?<=[a-z]) +", "", age)))
    text = re.sub(r"(?i) *(UTC|GMT|Z)$", "Z", text.strip())
    if text.find(":") not in {1, 2}:
        return datetime.fromisoformat(text).astimezone()
    clock = time_of_day.fromisoformat(text if text.find(":") == 2 else f"0{text}")
    days = (now.date() + timedelta(days=offset) for offset in (1, 0, -1, -2))  # its zone may have another date
    moments = (datetime.combine(day, clock).astimezone() for day in days)
    return next(each for each in moments if each <= now + timedelta(seconds=CLOCK_SKEW_S))


@click.command()
@click.argument("names", metavar="[SHARD... | TYPE [ID]...]", nargs=-1, type=Name(may_be_blank=True))
@click.option(
    "--at",
    "at_s",
    type=PastTime(),
    help="List the owners at an earlier time: 14:03, '14:03 UTC', 2027-01-09T14:03:20Z, or an age such as '10m ago'.",
)
@click.option("--history", is_flag=True, help="Also list the earlier owners, newest first.")
@namespace_option
@add_watch_option
@query_options
def owners(
    names: tuple[str, ...], *, at_s: int | None, history: bool, namespace: str, output: str, admin: AdminClient
) -> None:
    """List the owners of shards, actors or keys, now or earlier.

    Each line has the owner, its fencing token, since when it is the owner, and why. Without SHARD, this lists all
    shards, and without ID all slots of TYPE. The replicas do not know the keys of an owned function, so name them.

    The times are those at which the leader assigned each owner, which starts to serve after the handoff. They are
    printed in UTC, but a TIME without a zone is local. The record of the past is bounded, and a restore drops it.
    \f

    Raises:
        RejectedError: The record does not reach back to --at.
    """
    if names and names[0].isdecimal() and _has_shards(namespace, admin):
        names = (SHARD_TYPE, *names)
    request = admin_pb2.ListOwnersRequest(
        namespace=namespace, actor_type=names[0] if names else "", actor_ids=names[1:], at_s=at_s or 0, history=history
    )
    reply, unconfirmed = read_linearizable(lambda linearizable: admin.list_owners(request, linearizable=linearizable))
    if at_s and not reply.owners[0].HasField("host"):
        raise RejectedError(f"the owners at {format_timestamp(1000 * at_s)} are not known. {_describe_record(reply)}")

    def show(_: object) -> None:
        if at_s:
            echo(f"Owners at {format_timestamp(1000 * at_s)}:")
        heading = "shard" if reply.has_shards else "id" if request.actor_ids else "slot"
        print_columns(_format_rows(reply.owners, heading, get_terms(reply.has_shards).host, is_now=not at_s))
        if at_s or history or not all(each.since_s for each in reply.owners if each.host):
            echo(_describe_record(reply))

    print_read_result(reply, unconfirmed, output, show)


def _has_shards(namespace: str, admin: AdminClient) -> bool:
    reply, _ = read_linearizable(lambda linearizable: admin.status(linearizable=linearizable))
    # Without the namespace, the request for its owners gives the better error.
    return all(each.shards for each in reply.namespaces if each.name == namespace)


def _describe_record(reply: admin_pb2.ListOwnersReply) -> str:
    if reply.begins_s:
        return f"The record begins at {format_timestamp(1000 * reply.begins_s)}."
    return f"The record is empty. It begins with the first move at feature level {SHARDS_LEVEL}."


def _format_rows(
    found: Sequence[admin_pb2.SlotOwner], heading: str, member: str, *, is_now: bool
) -> list[dict[str, str]]:
    today = format_timestamp(time.time_ns() // 1_000_000).partition("T")[0] + "T"

    def format_time(time_s: int) -> str:
        return format_timestamp(1000 * time_s).removeprefix(today) if time_s else ""

    def format_owner(each: admin_pb2.SlotOwner) -> str:
        is_waiting = is_now and each.host and not each.until_s and not each.granted
        return f"{each.host} (waiting)" if is_waiting else each.host

    return [
        {
            heading: each.id,
            member: format_owner(each),
            "fence": str(each.fence or ""),
            "since": format_time(each.since_s),
            "until": format_time(each.until_s),
            "why": each.reason,
        }
        for each in found
    ]
