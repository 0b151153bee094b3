"""Bugs of how state, arguments and results are encoded."""

from __future__ import annotations

import pytest

from callboard.host.serialization import changes, encoding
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
