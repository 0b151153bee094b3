"""Bugs of how state, arguments and results are encoded."""

from collections.abc import Collection

import pytest

from callboard.host.serialization import changes, encoding, notes, unknown_fields
from callboard.host.serialization.places import Column, Path
from callboard.host.serialization.unknown_fields import UnknownFields
from harness.seeded_bugs.registry import Bug, Registrar

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug()
def models_are_read_by_aliases(patched: pytest.MonkeyPatch) -> None:
    """A host writes the fields of a pydantic model under their names, and reads them under their aliases."""
    patched.setattr(encoding, "_validate", lambda kind, plain: encoding.get_adapter(kind).validate_python(plain))


@bug()
def unknown_fields_are_dropped(patched: pytest.MonkeyPatch) -> None:
    """A host saves only the fields that its own release knows."""
    patched.setattr(UnknownFields, "restore", lambda *_, **__: ())


@bug()
def only_appended_items_are_checked(patched: pytest.MonkeyPatch) -> None:
    """A save assumes that the existing items of a list or dict are unchanged."""
    patched.setattr(changes, "ne", lambda _new, old: old is None)


@bug()
def empty_collections_are_not_linked(patched: pytest.MonkeyPatch) -> None:
    """A save ignores a shared list, dict or set while it is empty."""
    locate = notes.locate

    def locate_filled(columns: list[Column], addresses: Collection[int]) -> dict[int, list[Path]]:
        return locate(columns, {id(each) for column in columns for each in column.values if each} & {*addresses})

    patched.setattr(notes, "locate", locate_filled)


@bug()
def unset_fields_are_not_noted(patched: pytest.MonkeyPatch) -> None:
    """Every field of a pydantic model counts as set after a load."""
    patched.setattr(notes, "find_unset", lambda _columns: [])


@bug()
def foreign_notes_are_dropped(patched: pytest.MonkeyPatch) -> None:
    """A host keeps the fields of another release, but not which of them are shared or unset."""
    patched.setattr(unknown_fields, "mark_foreign", lambda *_: None)
