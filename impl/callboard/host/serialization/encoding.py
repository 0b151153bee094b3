"""Encodes state, arguments and results as msgpack, and decodes them by their annotations.

msgspec does most of the work. This module adds pydantic's models and types, types that are written as text (paths and
addresses), regular expressions, and whole numbers beyond 64 bits.

A pydantic model is encoded with its fields under their own names. Its aliases, serializers and `exclude` are ignored:
they are for output to others. Its validators run when it is decoded.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from fractions import Fraction
from functools import cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any, get_origin
from zoneinfo import ZoneInfo

import msgspec

from callboard.host.serialization.type_hints import Shape, build_shape, is_model, is_subclass

Payload = bytes | msgspec.Raw
SIMPLE: tuple[Any, ...] = (str, int, float)
"""Objects of subclasses of these types, such as numpy's numbers, are encoded as the text or number that they are."""
TEXTS = (PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network, Fraction, complex, ZoneInfo)
"""Types whose values are encoded as their text."""
_LARGE_NUMBER, _PATTERN = 1, 2
"""Codes of msgpack's extension types."""
_ENCODED_INPUT = frozenset({"Json", "EncodedStr", "EncodedBytes"})
"""With these marks of pydantic a field takes JSON or base64, and keeps what that stands for."""


def encode(value: Any) -> bytes:
    """Encode a state. Raises an exception if the value, or a part of it, cannot be encoded."""
    try:
        return _encode(value)
    except OverflowError:
        return _encode_large_integers(value, _to_plain)


def encode_message(value: Any) -> bytes:
    """Encode arguments or a result. Unlike `encode`, this keeps optional fields of pydantic models unset, so that a
    method can apply `model_dump(exclude_unset=True)` to a partial update."""
    try:
        return _encode_message(value)
    except OverflowError:
        return _encode_large_integers(value, _to_plain_in_message)


def make_decoder(shape: Shape) -> Callable[[Payload], Any]:
    """Return a function that decodes values of an annotation, and raises an exception if a payload does not fit.

    Raises TypeError if the annotation cannot be decoded: a union whose members look alike, for instance.
    """
    if needs_pydantic(shape):
        return lambda payload: _validate(shape.annotation, decode_plain(payload))
    typed = msgspec.msgpack.Decoder(shape.annotation, dec_hook=_make_object, ext_hook=_decode_extension).decode

    def decode(payload: Payload) -> Any:
        try:
            return typed(payload)
        except msgspec.ValidationError as error:
            if "got `ext`" not in str(error):
                raise
        return msgspec.convert(decode_plain(payload), shape.annotation, dec_hook=_make_object)  # a large number

    return decode


def make_shallow_decoder(annotation: Any) -> Callable[[Payload], Any]:
    """Return a function that decodes a list or a dict, but leaves its items encoded (`msgspec.Raw`)."""
    return msgspec.msgpack.Decoder(annotation, ext_hook=_decode_extension).decode


def needs_pydantic(shape: Shape) -> bool:
    """Whether pydantic decodes the whole annotation, because msgspec cannot, as with a union of models or
    `AwareDatetime`, or would ignore a rule of pydantic."""
    parts = list(shape.walk(models=False))
    own = [each.kind for each in parts if has_pydantic_schema(each.kind)]
    if all(map(is_model, own)) and not any(map(has_pydantic_rules, parts)):
        if not own and not any(has_pydantic_schema(mark) for each in parts for mark in each.metadata):
            return False
        with suppress(TypeError):
            msgspec.msgpack.Decoder(shape.annotation)
            return False
    try:
        get_adapter(shape.annotation)
    except Exception:  # noqa: BLE001  # the annotation has a class of attrs or msgspec, too
        return False
    return True


def has_pydantic_rules(shape: Shape) -> bool:
    """Whether an annotation that is no model has constraints, validators or defaults that only pydantic applies."""
    is_dataclass = hasattr(shape.kind, "__pydantic_validator__") and not is_model(shape.kind)
    return is_dataclass or ("pydantic" in sys.modules and any(map(_is_rule, shape.metadata)))


def _is_rule(mark: Any) -> bool:
    """Whether pydantic checks values by this argument of `Annotated`."""
    kind = type(mark)
    if kind.__name__ == "FieldInfo":
        return any(map(_is_rule, mark.metadata))
    if kind.__name__ in _ENCODED_INPUT or kind.__name__.endswith("Serializer"):
        return False
    is_constraint = any(base.__module__ in ("annotated_types", "pydantic._internal._fields") for base in kind.__mro__)
    return is_constraint or has_pydantic_schema(mark)


def has_pydantic_schema(kind: Any) -> bool:
    """Whether a class tells pydantic how its values are made."""
    return hasattr(kind, "__get_pydantic_core_schema__") and "pydantic" in sys.modules


def get_adapter(annotation: Any) -> Any:
    """Pydantic's `TypeAdapter`. Only annotations of pydantic need one, so the application has imported pydantic."""
    try:
        return _create_adapter(annotation)
    except TypeError:  # metadata without a hash
        return _create_adapter.__wrapped__(annotation)


@cache
def _create_adapter(annotation: Any) -> Any:
    return sys.modules["pydantic"].TypeAdapter(annotation)


def format_error(name: str, error: BaseException | str) -> str:
    """The error's text, with `name` in place of the `$` by which msgspec calls the whole value."""
    return str(error).replace("`$", f"`{name}")


def _validate(annotation: Any, plain: Any) -> Any:
    """Have pydantic make a value. It is not `strict`, because times and decimal numbers arrive as text."""
    validator = annotation.__pydantic_validator__ if is_model(annotation) else get_adapter(annotation)
    try:
        return validator.validate_python(plain, strict=False, by_alias=False, by_name=True)
    except sys.modules["pydantic"].ValidationError as error:  # whose own text has many lines, and secrets
        first = error.errors()[0]
        raise ValueError(f"{'.'.join(map(str, (error.title, *first['loc'])))}: {first['msg']}") from None


def _make_object(annotation: Any, plain: Any) -> Any:
    """Make a value of a type that msgspec does not know."""
    kind = get_origin(annotation) or annotation
    if has_pydantic_schema(kind):
        return _validate(annotation, plain)
    if not isinstance(plain, kind) and is_subclass(kind, TEXTS + SIMPLE):
        return kind(plain)
    return plain  # msgspec refuses a value of another type


def _to_plain(value: Any) -> Any:
    """What msgspec can encode in place of a value that it cannot."""
    return _make_converter(value.__class__)(value)


def _to_plain_in_message(value: Any) -> Any:
    plain = _to_plain(value)
    if is_model(type(value)) and not value.__pydantic_root_model__:
        given, fields = value.__pydantic_fields_set__, value.__pydantic_fields__
        return {
            name: part
            for name, part in plain.items()
            if part is not None or name in given or name not in fields or fields[name].default is not None
        }
    return plain


@cache
def _make_converter(kind: Any) -> Callable[[Any], Any]:
    """The function that `_to_plain` uses for the objects of a class. A large state has thousands of one class."""
    if is_model(kind):
        return _make_field_getter(kind)
    if kind is re.Pattern:
        return lambda value: msgspec.msgpack.Ext(_PATTERN, _encode((value.pattern, value.flags)))
    if hasattr(kind, "get_secret_value"):
        return lambda value: value.get_secret_value()
    for simple in SIMPLE:
        if issubclass(kind, simple):
            # A subclass may override `__str__`, `__int__` or `__float__`. A lazy proxy only claims its `__class__`.
            exact = getattr(simple, f"__{simple.__name__}__")
            return lambda value: exact(value) if type(value) is kind else simple(value)
    if issubclass(kind, TEXTS):
        return str
    if kind is deque:
        return list
    if has_pydantic_schema(kind):
        return partial(get_adapter(kind).dump_python, mode="json")
    return _reject


def _make_field_getter(model: Any) -> Callable[[Any], Any]:
    """The function that returns the fields of an object of a pydantic model."""
    parts = build_shape(model).parts
    dumps = {
        name: partial(get_adapter(part.annotation).dump_python, round_trip=True, by_alias=False, warnings=False)
        for name, part in parts.items()
        if any(type(mark).__name__ in _ENCODED_INPUT for each in part.walk(models=False) for mark in each.metadata)
        or any(getattr(kind, "__name__", "") == "Json" and has_pydantic_schema(kind) for kind in part.kinds)
    }
    names, is_root = parts.keys(), model.__pydantic_root_model__
    is_usual = not dumps and not is_root and model.model_config.get("extra") != "allow"

    def fields_of(value: Any) -> Any:
        fields = value.__dict__
        if is_usual and len(fields) == len(names):  # a `cached_property` adds to them
            return fields
        fields = {name: fields[name] for name in names if name in fields}
        fields |= {name: dump(fields[name]) for name, dump in dumps.items() if fields.get(name) is not None}
        return fields["root"] if is_root else fields | (value.__pydantic_extra__ or {})

    return fields_of


def _reject(value: Any) -> Any:
    if inspect.isawaitable(value):
        name = getattr(value, "__qualname__", type(value).__qualname__)
        raise TypeError(f"{name} was not awaited: `await` is missing")
    raise TypeError(f"values of type {type(value).__qualname__} cannot be encoded")


def _encode_large_integers(value: Any, hook: Callable[[Any], Any]) -> bytes:
    """Encode a value that has whole numbers beyond the 64 bits of msgpack."""

    def extended(part: Any) -> Any:
        if isinstance(part, int) and not -(2**63) <= part < 2**64:
            return msgspec.msgpack.Ext(_LARGE_NUMBER, part.to_bytes(part.bit_length() // 8 + 1, signed=True))
        if isinstance(part, dict):
            return {_Key(extended(key)): extended(each) for key, each in part.items()}
        return [extended(each) for each in part] if isinstance(part, list | tuple) else part

    kept = (bytes, bytearray, memoryview, datetime, msgspec.msgpack.Ext)
    plain = extended(msgspec.to_builtins(value, builtin_types=kept, enc_hook=hook))
    return msgspec.msgpack.encode(plain, enc_hook=lambda key: key.plain)


class _Key:
    """Stands for a key of a dict whose encoding has no hash."""

    def __init__(self, plain: Any) -> None:
        self.plain = plain


def _decode_extension(code: int, content: memoryview) -> Any:
    if code == _LARGE_NUMBER:
        return int.from_bytes(content, signed=True)
    if code == _PATTERN:
        return re.compile(*decode_plain(content))
    return msgspec.msgpack.Ext(code, bytes(content))


_encode = msgspec.msgpack.Encoder(enc_hook=_to_plain).encode
_encode_message = msgspec.msgpack.Encoder(enc_hook=_to_plain_in_message).encode
decode_plain = msgspec.msgpack.Decoder(ext_hook=_decode_extension).decode
"""Decodes a value without an annotation: as dicts, lists, texts and numbers."""
