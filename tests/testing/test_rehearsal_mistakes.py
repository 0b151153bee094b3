"""The tools for rehearsing a deploy name a newcomer's mistakes."""

from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from callboard.host import Actor, entries, persistent
from callboard.testing import ActorTestCluster
from callboard.testing.property_checks import check_releases


@dataclass
class Line:
    cents: int = 0


@dataclass
class LineWithId:
    cents: int = 0
    id: UUID = field(default_factory=uuid4)


@dataclass
class LineWithTags:
    cents: int = 0
    tags: list[str] = field(default_factory=list)


def declare(state: type, entry: type) -> type[Actor]:
    class Ledger(Actor):
        last = persistent(state)
        lines = entries("lines", int, entry)

    return Ledger


@pytest.mark.slow
def test_check_releases_finds_a_generated_default_that_is_added_to_entries() -> None:
    with pytest.raises(AssertionError, match=r"lacks the field 'id'.*constant default"):
        check_releases(declare(Line, Line), declare(Line, LineWithId))


def test_check_releases_accepts_the_defaults_that_a_host_accepts() -> None:
    check_releases(declare(Line, Line), declare(LineWithId, LineWithTags))


async def test_add_host_says_how_to_pass_classes() -> None:
    ledger = declare(Line, Line)
    async with ActorTestCluster([ledger]) as cluster:
        with pytest.raises(TypeError, match=r"add_host\(actors=\.\.\.\)"):
            await cluster.add_host([ledger])  # type: ignore[arg-type]
