"""A pydantic field of the type `Json[...]` follows the same rules for schema changes as any other field."""

from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, Json, RootModel, create_model, model_validator

from callboard.host import ActivationFailedError, Actor, MemoryStore, method, persistent
from callboard.testing import ActorTestCluster


class Line(BaseModel):
    count: int = 0


class NewerLine(Line):
    note: bytes = b""
    packed: datetime | None = None


class Checked(BaseModel):
    """Has a validator, so the host cannot assume that its parts are where they were stored."""

    @model_validator(mode="after")
    def accept(self):
        return self


NEWER = NewerLine(count=1, note=b"gift", packed=datetime(2027, 1, 1, tzinfo=UTC))


async def run_release(store, state_class, change, *, returns=True):
    """Run `change` on the state in one turn of a release. If `returns`, the state is that method's result."""

    class Cart(Actor):
        contents = persistent(state_class)

        @method
        async def edit(self) -> state_class if returns else None:
            change(self.contents)
            return self.contents if returns else None

    async with ActorTestCluster([Cart], store=store) as cluster:
        return await cluster.client.actor(Cart, "alice").edit()


def make_state(annotation, base=BaseModel):
    return create_model("Contents", __base__=base, held=(annotation | None, None))


@pytest.mark.parametrize("base", [BaseModel, Checked])
@pytest.mark.parametrize(
    ("annotate", "wrap", "unwrap"),
    [
        (lambda line: Json[line], lambda line: line, lambda held: held),
        (lambda line: list[Json[line]], lambda line: [line], lambda held: held[0]),
        (lambda line: Json[list[line]], lambda line: [line], lambda held: held[0]),
        (lambda line: Json[dict[int, line]], lambda line: {7: line}, lambda held: held[7]),
        (lambda line: Json[dict[bool, line]], lambda line: {True: line}, lambda held: held[True]),
        (lambda line: Json[dict[datetime, line]], lambda line: {NEWER.packed: line}, lambda held: held[NEWER.packed]),
        (lambda line: RootModel[Json[line]], RootModel[Json[NewerLine]].model_construct, lambda held: held.root),
    ],
)
@pytest.mark.slow
async def test_unknown_fields_survive_a_rollback(base, annotate, wrap, unwrap):
    store, older, newer = MemoryStore(), make_state(annotate(Line), base), make_state(annotate(NewerLine), base)
    await run_release(store, newer, lambda state: setattr(state, "held", wrap(NEWER)))
    for count in (2, 3):
        await run_release(store, older, lambda state, count=count: setattr(unwrap(state.held), "count", count))
    state = await run_release(store, newer, lambda _: None)
    assert unwrap(state.held) == NEWER.model_copy(update={"count": 3})


async def test_renamed_field_fails_the_activation():
    class Renamed(BaseModel):
        pieces: int = 0

    store = MemoryStore()
    older = make_state(Json[Line])
    await run_release(store, older, lambda state: setattr(state, "held", Line(count=1)), returns=False)
    with pytest.raises(ActivationFailedError, match="lacks 'pieces' and has the undeclared"):
        await run_release(store, make_state(Json[Renamed]), lambda _: None, returns=False)


async def test_validator_may_rename_a_field():
    class Renamed(BaseModel):
        pieces: int = 0
        id: UUID = Field(default_factory=uuid4)

        @model_validator(mode="before")
        @classmethod
        def rename(cls, fields: Any) -> Any:
            return fields | {"pieces": fields["count"]} if "count" in fields else fields

    store, newer = MemoryStore(), make_state(Json[Renamed])
    await run_release(store, make_state(Json[Line]), lambda state: setattr(state, "held", Line(count=1)))
    await run_release(store, newer, lambda state: setattr(state.held, "pieces", state.held.pieces + 1))
    assert (await run_release(store, newer, lambda _: None)).held.pieces == 2
