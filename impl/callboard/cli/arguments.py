"""The JSON arguments of `callboard actor call`. A method gets what was typed, or does not run."""

import json
from collections import Counter
from collections.abc import Awaitable, Callable
from decimal import Decimal
from typing import Any, Never

import click

from callboard.cli.terminal import echo
from callboard.host.common.errors import BadCallError
from callboard.host.common.idempotency import add_argument
from callboard.host.serialization.encoding import encode_message
from callboard.host.serialization.unknown_fields import STRICT_ARGUMENT

_ADVICE = """pass an object of parameter names and values, such as '{"number": 2}'"""


def encode_arguments(_context: click.Context, _argument: click.Parameter, text: str) -> bytes:
    """Convert a JSON object to the arguments of a call. Raises BadParameter."""
    try:
        arguments = json.loads(text, parse_float=_parse_float, parse_constant=_reject, object_pairs_hook=_build_object)
        encoded = encode_message(arguments)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise click.BadParameter(f"{text!r:.80}: {error}; {_ADVICE}") from None
    if not isinstance(arguments, dict) or any(name.startswith("-") for name in arguments):  # those are the protocol's
        raise click.BadParameter(f"{text!r:.80}: {_ADVICE}")
    return encoded


def _parse_float(text: str) -> float:
    # The parameter may be a Decimal, which would silently receive the rounded number.
    number = float(text)
    if Decimal(repr(number)) != Decimal(text):
        raise click.BadParameter(f"{text:.80} would be rounded to {number}: round it, or quote it for a Decimal")
    return number


def _reject(constant: str) -> Never:
    raise ValueError(f"JSON has no {constant}")


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for name, count in Counter(name for name, _ in pairs).items():
        if count > 1:
            raise click.BadParameter(f"{name!r:.80} is given {count} times in one object: keep one of its values")
    return dict(pairs)


async def call_strictly(call: Callable[[bytes], Awaitable[bytes]], arguments: bytes) -> bytes:
    """Make a call whose host must refuse a field that its classes do not declare.

    A host before 3.0 cannot do that, and refuses the request for it. Nothing has run then, so the call is sent again
    without that request.

    Returns:
        The encoded result. Any other failure of `call` propagates.

    Raises:
        BadCallError: The host has refused the arguments.
    """
    try:
        return await call(add_argument(arguments, STRICT_ARGUMENT, True))
    except BadCallError as error:
        if repr(STRICT_ARGUMENT) not in str(error):
            raise
    echo("Warning: the actor's host runs an older release, which ignores a misspelled nested field", err=True)
    return await call(arguments)
