"""Turns stored values into JSON for `callboard actor`, with their secrets masked."""

import json
import math
import re
from typing import Any

import msgspec
from attrs import frozen

from callboard.cli.errors import RejectedError
from callboard.host.serialization.encoding import Payload, decode_plain
from callboard.host.serialization.secrets import SecretRecord, mask_secrets, name_argument, read_secrets
from callboard.host.stores.direct import StoreReader

_INTEGER_BITS_MAX = 14_000
"""Python refuses to print more than 4,300 decimal digits."""


@frozen
class ValueDecoder:
    """Decodes the values of one namespace. Its methods raise what `decode_plain` and `to_json` raise."""

    _secrets: dict[str, SecretRecord]
    """By actor type."""

    @classmethod
    async def load(cls, reader: StoreReader, namespace: str, *, masks: bool) -> ValueDecoder:
        """Read where the namespace's classes have secrets, if `masks` is set. Raises RejectedError."""
        records = await reader.read_classes(namespace) if masks else {}
        if records is None:
            raise RejectedError(
                "cannot mask secrets, because this role may not read callboard_class. Pass --show-secrets, or have the "
                f"store's owner run: {await reader.describe_missing_grant()}"
            )
        try:
            return cls({name: read_secrets(each) for name, each in records.items()})
        except ValueError as error:
            text = f"cannot mask secrets, because a record in callboard_class is damaged ({error}): pass --show-secrets"
            raise RejectedError(text) from None

    def decode(self, actor_type: str, name: str, payload: Payload) -> Any:
        """Return a value as JSON. `name` is its key in the type's `SecretRecord`."""
        return to_json(mask_secrets(decode_plain(payload), self._secrets.get(actor_type, {}), name))

    def decode_arguments(self, actor_type: str, method: str, payload: Payload) -> Any:
        """Return the arguments of a message to this method as JSON."""
        values, secrets = decode_plain(payload), self._secrets.get(actor_type, {})
        if isinstance(values, dict):
            values = {key: mask_secrets(each, secrets, name_argument(method, key)) for key, each in values.items()}
        return to_json(values)


def to_json(value: Any) -> Any:
    """Convert a result of `decode_plain` to JSON's types. Raises TypeError for an unknown msgpack extension."""
    match value:
        case dict():
            pairs = [(to_json(key), to_json(each)) for key, each in value.items()]
            named = {key if isinstance(key, str) else json.dumps(key): each for key, each in pairs}
            return named if len(named) == len(pairs) else pairs  # as names, the keys 1 and "1" would collide
        case list() | tuple():
            return list(map(to_json, value))
        case float() if not math.isfinite(value):
            return str(value)
        case int() if value.bit_length() > _INTEGER_BITS_MAX:
            return hex(value)
        case bytes():  # as a plain string, pydantic would accept a copy in `call`, and store the base64 text itself
            return {"base64": msgspec.to_builtins(value)}
        case re.Pattern():
            return to_json(value.pattern)
    return msgspec.to_builtins(value)
