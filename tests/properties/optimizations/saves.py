"""Compares the check before a save, which skips exact and unchanged parts, with a round trip of the whole state."""

from copy import deepcopy
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Annotated, Any, TypedDict

import msgspec
import pydantic
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from callboard.host import ActorKey
from callboard.host.actor.state import Persistent, PersistentAttribute, StateError


@dataclass
class Line:
    numbers: list[int] = field(default_factory=list)


@dataclass
class Order:
    note: str = ""
    numbers: list[int] = field(default_factory=list)
    seen: set[int] = field(default_factory=set)
    lines: list[Line] = field(default_factory=list)
    by_id: dict[int, Line | None] = field(default_factory=dict)


class Extras(TypedDict, total=False):
    numbers: list[int]
    more: list[int]


@dataclass
class BoundedOrder(Order):
    extras: Extras = field(default_factory=lambda: Extras(numbers=[0]))
    numbers: Annotated[list[int], msgspec.Meta(min_length=2, max_length=16)] = field(default_factory=lambda: [0, 1])


@dataclass
class CheckedOrder(Order):
    def __post_init__(self) -> None:
        if len(self.lines) > len(self.numbers):
            raise ValueError("each line needs a number")


class RenamedOrder(msgspec.Struct, rename={"numbers": "lines", "lines": "numbers", "by_id": "byId"}):
    note: str = ""
    numbers: list[int] = []
    seen: set[int] = set()
    lines: list[Line] = []
    by_id: dict[int, Line | None] = {}


class UnionOrder(pydantic.BaseModel):
    note: str = ""
    numbers: list[int] | list[str] = []
    seen: set[int] = set()
    lines: list[Line] = []
    by_id: dict[int, Line | None] = {}


NUMBERS = st.sampled_from([0, 1, 2, "x", 1.0, True])
"""Half have the wrong type. None of those is encoded like a valid one, which `persistent` would not notice."""
LINES = st.builds(Line, st.lists(NUMBERS, max_size=2))
EDITS = st.sampled_from(["append", "insert", "replace", "remove", "rotate"])
POSITIONS = st.integers(-1, 2)


def edit_list(items: list[Any], edit: str, position: int, item: object) -> None:
    at = position % max(len(items), 1)
    match edit:
        case "append":
            items.append(item)
        case "insert":
            items.insert(at, item)
        case "replace":
            items[at : at + 1] = [item]
        case "remove":
            del items[at : at + 1]
        case "rotate":
            items[:] = [*items[1:], item]


class SaveMachine(RuleBasedStateMachine):
    """A state is accepted exactly if another host would load it unchanged, and no change goes unsaved."""

    @initialize(
        kind=st.sampled_from([Order, BoundedOrder, CheckedOrder, RenamedOrder, UnionOrder]),
        length=st.sampled_from([3, 15, 16]),  # the msgpack header grows at 16 items
        note_bytes=st.sampled_from([0, 20_000]),  # small states take another path
    )
    def load(self, kind: Any, length: int, note_bytes: int) -> None:
        self.declared = Persistent(kind, 1, None)
        self.declared.__set_name__(SimpleNamespace, "order")
        self.attribute = PersistentAttribute(self.declared, SimpleNamespace(), ActorKey("shop", "Cart", "a"))
        numbers, lines = list(range(length)), [Line([each]) for each in range(length)]
        order = kind(note="n" * note_bytes, numbers=numbers, lines=lines, by_id=dict(enumerate(lines)))
        self.attribute.load(self.declared.encode(order))

    @property
    def order(self) -> Any:
        return self.attribute.cell.value  # the descriptor works only in a turn

    @rule(place=st.sampled_from(["order", "lines", "by_id"]), edit=EDITS, position=POSITIONS, number=NUMBERS)
    def edit_numbers(self, place: str, edit: str, position: int, number: object) -> None:
        owners = {"order": [self.order], "lines": self.order.lines, "by_id": self.order.by_id.values()}[place]
        if owner := next(filter(None, owners), None):
            edit_list(owner.numbers, edit, position, number)

    @rule(edit=EDITS, position=POSITIONS, line=LINES)
    def edit_lines(self, edit: str, position: int, line: Line) -> None:
        edit_list(self.order.lines, edit, position, deepcopy(line))

    @rule(key=NUMBERS | st.just(99), line=st.none() | LINES)
    def set_key(self, key: object, line: Line | None) -> None:
        self.order.by_id[key] = deepcopy(line)

    @rule(old=NUMBERS, new=NUMBERS)
    def replace_key(self, old: object, new: object) -> None:
        self.order.by_id[new] = self.order.by_id.pop(old, None)

    @rule(old=NUMBERS, new=NUMBERS)
    def replace_member(self, old: object, new: object) -> None:
        self.order.seen = self.order.seen - {old} | {new}

    @rule(extras=st.dictionaries(st.sampled_from(["numbers", "more", "undeclared"]), st.lists(NUMBERS, max_size=1)))
    def set_extras(self, extras: Any) -> None:
        if isinstance(self.order, BoundedOrder):
            self.order.extras = extras

    @rule()
    def commit(self) -> None:
        stored, encoded = self.attribute.prepare()
        if stored is not None:
            self.attribute.mark_saved(stored, encoded)
        assert self.declared.decode(self.attribute.saved) == self.order, "a change was not saved"

    @invariant()
    def compare(self) -> None:
        try:
            survives = self.declared.decode(self.declared.encode(self.order)) == self.order
        except ValueError, msgspec.ValidationError:
            survives = False
        try:
            stored, _ = self.attribute.prepare()
        except StateError:
            assert not survives, "a valid state was rejected"
            self.attribute.reset()
        else:
            assert survives, "a state was accepted that does not survive a round trip"
            assert self.attribute.has_changed() == (stored is not None)
