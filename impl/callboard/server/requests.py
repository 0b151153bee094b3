"""Checks the requests of operators, routers and commands before the methods of services see them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from callboard.protos.convert import check_names
from callboard.transport import Code, ServerCall, StatusError, UnaryMethod, read_first_message

NOT_REPEATED = frozenset({"actor_id", "after"})
"""Fields that may have any text: no error or log line repeats them."""

Request = TypeVar("Request", bound=Message)


def decode_message(request_class: type[Request], payload: bytes) -> Request:
    """The request in `payload`. Raises StatusError with one line that says what is wrong with it."""
    request = request_class()
    try:
        request.ParseFromString(payload)
        check_names(request, but=NOT_REPEATED)
    except DecodeError:
        text = f"malformed message: its bytes are no {request_class.DESCRIPTOR.name}"
        raise StatusError(Code.INVALID_ARGUMENT, text) from None
    except ValueError as error:
        raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None
    return request


async def read_request(request_class: type[Request], call: ServerCall) -> Request:
    """The request of a call whose client sends one message. Raises StatusError."""
    payload = await read_first_message(call)
    if payload is None:
        raise StatusError(Code.INVALID_ARGUMENT, f"the call ended before its {request_class.DESCRIPTOR.name}")
    return decode_message(request_class, payload)


def make_unary_handler(
    request_class: type[Request], method: Callable[[Request, ServerCall], Awaitable[Message]]
) -> UnaryMethod:
    """`method`, which takes and returns messages, as the wire calls it."""

    async def reply(payload: bytes, call: ServerCall) -> bytes:
        return (await method(decode_message(request_class, payload), call)).SerializeToString()

    return reply
