"""Hashes the arguments of a call, so that a host can tell a retry from another call with the same key.

A call has one or two digests. The host hashes everything that was sent. The caller, who alone knows the defaults of its
release, also hashes the arguments without them. Two calls are the same if they share a digest. Receipts store both, so
neither may ever change ("Receipts" in spec/protocol.md).
"""

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec

from callboard.host.actor.methods import Method
from callboard.host.common.errors import KeyReusedError
from callboard.host.common.idempotency import decode_parts
from callboard.host.serialization.canonical import make_canonical
from callboard.host.serialization.defaults import drop_defaults, has_defaults, is_default, list_opaque_factories
from callboard.host.serialization.paths import MISSING


def compute_digest(called: Method, arguments: bytes, values: Mapping[str, Any] | None = None) -> bytes:
    """Hash encoded arguments, whatever the order of keywords, maps and sets.

    Args:
        called: The method.
        arguments: Its encoded arguments.
        values: Arguments from before their encoding. What these leave to defaults is omitted.

    Returns:
        16 bytes.
    """
    parts: list[object] = []
    for name, raw in sorted(decode_parts(arguments).items()):
        value = values.get(name, MISSING) if values else MISSING
        if name not in called.codecs or is_default(value, called.signature.parameters[name].default):
            continue
        try:
            plain = msgspec.msgpack.decode(raw)
            if value is not MISSING:
                drop_defaults(value, plain, called.codecs[name].shape)
            parts += name, make_canonical(plain, called.codecs[name].shape)
        except TypeError, msgspec.DecodeError, RecursionError:  # an unknown field can hold anything
            parts += name, raw
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()


class Choices:
    """Computes the caller's digest for the calls to one idempotent method."""

    def __init__(self, called: Method) -> None:
        self._called = called
        self._with_fields = {name for name, codec in called.codecs.items() if has_defaults(codec.shape)}

    def compute_digest(self, arguments: tuple[Any, ...], keywords: dict[str, Any], encoded: bytes) -> bytes:
        """Return the digest of what the caller chose, or nothing if that is all that it sends."""
        called, parameters = self._called, self._called.signature.parameters
        values = {
            name: value
            for name, value in (*zip(called.positional, arguments, strict=False), *keywords.items())
            if name in self._with_fields or is_default(value, parameters[name].default)
        }
        return compute_digest(called, encoded, values) if values else b""

    def explain(self, error: KeyReusedError) -> KeyReusedError:
        """Return the error with the names of the fields whose generated defaults may be its cause."""
        names = {each for codec in self._called.codecs.values() for each in list_opaque_factories(codec.shape)}
        return KeyReusedError(f"{error}, as in {', '.join(sorted(names))}") if names else error
