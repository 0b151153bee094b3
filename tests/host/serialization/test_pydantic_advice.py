"""The refusal of an ordinary pydantic type names the field, and a change that makes it work."""

from datetime import date, datetime
from enum import Enum, IntEnum, StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import MISSING, Field, create_model

from callboard.host.serialization.type_checks import build_codec


def wrap(annotation: Any) -> Any:
    return create_model("Wrapper", value=annotation)


def discriminate(base: Any, *values: object) -> Any:
    literal: Any = Literal
    kinds = base("Kind", dict(zip("AB", values, strict=True)))
    cat, dog = (create_model(name, kind=literal[each]) for name, each in zip(("Cat", "Dog"), kinds, strict=True))
    return Annotated[cat | dog, Field(discriminator="kind")]


@pytest.mark.parametrize(
    ("refused", "advice", "accepted"),
    [
        (discriminate(Enum, "a", "b"), r"Cat\.kind.*derive Kind from StrEnum", discriminate(StrEnum, "a", "b")),
        (discriminate(Enum, 1, 2), r"Cat\.kind.*derive Kind from IntEnum", discriminate(IntEnum, 1, 2)),
        (int | MISSING, r"Order\.item.*\| None = None", int | None),
        (date | datetime, r"Order\.item.*wrap datetime in a model", date | wrap(datetime)),
        (UUID | str, r"Order\.item.*wrap UUID in a model", wrap(UUID) | str),
        (list[Path | str], r"Order\.item.*wrap PosixPath in a model", list.__class_getitem__(wrap(Path) | str)),
        (list[int] | set[int], r"Order\.item.*wrap set in a model", list[int] | wrap(set[int])),
    ],
)
def test_advice_makes_the_type_work(refused: Any, advice: str, accepted: Any) -> None:
    with pytest.raises(TypeError, match=advice):
        build_codec(create_model("Order", item=refused), stored=True)
    build_codec(create_model("Order", item=accepted), stored=True)
