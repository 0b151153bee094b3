"""The messages between an agent and its service. spec/agent.openapi.yaml describes them for other languages."""

import gzip
from collections.abc import Mapping
from functools import cached_property
from http import HTTPStatus
from typing import Annotated

import msgspec
from attrs import frozen

from callboard.core.hosts.lending import Offer
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.table_view import TableView

type Shard = Annotated[int, msgspec.Meta(ge=0)]


class RequestError(Exception):
    """A request was refused, and has changed nothing. The message names the cause."""

    def __init__(self, status: HTTPStatus, text: str) -> None:
        super().__init__(text)
        self.status = status


class Poll(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /v1/lease`.

    Attributes:
        token: That of the last reply, or empty in a process's first poll.
        holding: All shards with which the service has not finished.
        leaving: Whether it wants to hand off its shards, and exit.
        unhealthy: Why it cannot serve; empty if it can.
        cpu_ms: The CPU time that each shard has used since the service got it.
    """

    token: Annotated[str, msgspec.Meta(max_length=100)]
    holding: frozenset[Shard]
    leaving: bool = False
    unhealthy: str = ""
    cpu_ms: dict[Shard, Annotated[float, msgspec.Meta(ge=0, le=2**53)]] | None = None


@frozen
class Reply:
    """The answer to a poll.

    Attributes:
        token: For the next poll.
        offer: The shards to serve and to wind down.
        valid_ms: For how long after sending the poll the service may do so.
        left: Whether a service that is leaving may exit.
    """

    token: str
    offer: Offer
    valid_ms: int = 0
    left: bool = False


class ReplyEncoder:
    """Encodes replies. A reply lists every shard, because safety relies on what it omits, so that list is cached."""

    def __init__(self) -> None:
        self._shards: Mapping[int, int] | None = None
        self._encoded = msgspec.Raw()

    def encode(self, reply: Reply) -> bytes:
        """Return the reply as JSON."""
        if reply.offer.shards is not self._shards:
            self._shards, self._encoded = reply.offer.shards, _encode_fences(reply.offer.shards)
        return msgspec.json.encode(
            {
                "token": reply.token,
                "shards": self._encoded,
                "release": _encode_fences(reply.offer.release),
                "valid_ms": reply.valid_ms,
                "left": reply.left,
            }
        )


def _encode_fences(fences: Mapping[int, int]) -> msgspec.Raw:
    """Encode fences as strings, because they exceed the 53 bits of a JavaScript number."""
    return msgspec.Raw(msgspec.json.encode({shard: str(fence) for shard, fence in fences.items()}))


def format_version(view: TableView) -> str:
    """Return a text that differs for each table. The number alone does not: a new cluster repeats it."""
    return f"{view.version}-{view.digest[:4].hex()}"


class OwnersReply:
    """The reply of `GET /v1/owners` for one table, which all routers share.

    Attributes:
        view: The table.
        plain: The reply as JSON.
    """

    def __init__(self, view: TableView) -> None:
        hosts = {  # encoded once each, and not for each of their shards
            number: msgspec.Raw(msgspec.json.encode({"name": host.name, "address": host.address}))
            for number, host in view.hosts.items()
        }
        table = view.tables.get(SHARD_TYPE)
        owners = [None] * view.shards if table is None else list(map(hosts.get, table.owners))
        self.view = view
        self.plain = msgspec.json.encode({"version": format_version(view), "owners": owners})

    @cached_property
    def compressed(self) -> bytes:
        """The same with gzip. With many shards, copying `plain` to each router would take most of the agent's time."""
        return gzip.compress(self.plain)
