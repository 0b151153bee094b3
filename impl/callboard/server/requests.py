"""Decodes and validates gRPC requests before they reach their handlers."""

from collections.abc import Awaitable, Callable

from google.protobuf.message import DecodeError, Message

from callboard.protos.convert import check_names
from callboard.transport import Code, ServerCall, StatusError, UnaryMethod, read_first_message

UNCHECKED_FIELDS = frozenset({"actor_id", "actor_ids", "after"})
"""Fields that are exempt from validation because errors and logs never echo them."""


def decode_message[Request: Message](request_class: type[Request], payload: bytes) -> Request:
    """Parse and validate a request, raising StatusError (INVALID_ARGUMENT) if it is malformed."""
    request = request_class()
    try:
        request.ParseFromString(payload)
        check_names(request, but=UNCHECKED_FIELDS)
    except DecodeError:
        text = f"malformed message: not a valid {request_class.DESCRIPTOR.name}"
        raise StatusError(Code.INVALID_ARGUMENT, text) from None
    except ValueError as error:
        raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None
    return request


async def read_request[Request: Message](request_class: type[Request], call: ServerCall) -> Request:
    """Read a streaming call's only request, raising StatusError if it is missing or malformed."""
    payload = await read_first_message(call)
    if payload is None:
        raise StatusError(Code.INVALID_ARGUMENT, f"the call ended before its {request_class.DESCRIPTOR.name}")
    return decode_message(request_class, payload)


def make_unary_handler[Request: Message](
    request_class: type[Request], method: Callable[[Request, ServerCall], Awaitable[Message]]
) -> UnaryMethod:
    """Adapt a protobuf handler to the transport's bytes-in, bytes-out interface."""

    async def reply(payload: bytes, call: ServerCall) -> bytes:
        return (await method(decode_message(request_class, payload), call)).SerializeToString()

    return reply
