"""Opens pydantic's `Json[...]` fields, which are encoded as text, so that their objects can keep unknown fields."""

import sys
from datetime import datetime
from functools import cached_property, lru_cache
from typing import Any, Union

import msgspec

from callboard.host.common import pydantic_internals
from callboard.host.serialization.type_hints import COMPILED_MAX, Shape


class JsonText:
    """Stands for the text of such a field in a plain value. Encoding it gives the text of its present `content`."""

    def __init__(self, text: str) -> None:
        self._text = text

    @cached_property
    def content(self) -> Any:
        """The parsed text, which the caller may change."""
        return self._parse()

    def dump(self) -> str:
        """Return the JSON of `content`. The original text is kept if possible, so that a turn sees no change."""
        if self.content == self._parse():
            return self._text
        encoded: bytes = sys.modules["pydantic_core"].to_json(self.content, fallback=_dump_part)
        return encoded.decode()

    def _parse(self) -> Any:
        try:
            return sys.modules["pydantic_core"].from_json(self._text)
        except ValueError:  # the field is a union that also accepts strings
            return self._text


def open_json_fields(plain: dict[Any, Any] | list[Any], shape: Shape) -> None:
    """Replace each direct part of `plain` that is the JSON of objects by a `JsonText`."""
    if any(map(_is_json_of_objects, shape.parts.values())):
        for step, part in plain.items() if isinstance(plain, dict) else enumerate(plain):
            if type(part) is str and _is_json_of_objects(shape.get_part(step)):
                plain[step] = JsonText(part)


def format_json_key(key: object) -> object:
    """Return the string that stands for a plain dict's key in JSON, or else the key itself."""
    return msgspec.json.encode(key).decode().strip('"') if isinstance(key, int | float | datetime) else key


@lru_cache(maxsize=COMPILED_MAX)
def _is_json_of_objects(shape: Shape) -> bool:
    if any(map(pydantic_internals.marks_encoded_input, shape.metadata)):
        return shape.has_objects
    is_transparent = shape.kind is Union or pydantic_internals.is_root_model(shape.kind)
    return is_transparent and any(map(_is_json_of_objects, shape.parts.values()))


def _dump_part(part: object) -> str:
    """Return the text for a nested `Json` field, or for the invalid value with which the host probes a validator."""
    return part.dump() if isinstance(part, JsonText) else repr(part)
