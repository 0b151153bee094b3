"""Shared objects stay shared, and pydantic models keep their set fields."""

import sys
from collections import defaultdict, deque
from dataclasses import dataclass, field, make_dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, RootModel, create_model, model_validator

from callboard.host import Actor, ActorFailedError, ActorKey, entries, method, persistent
from callboard.host.actor.state import Persistent
from callboard.host.serialization import object_marks as marks
from callboard.host.serialization.declaration import MARK, drop_marks
from callboard.host.serialization.encoding import encode
from callboard.testing import ActorTestCluster
from tests.support.releases import declare, deploy, fill, read_after_move


@dataclass
class Player:
    score: int = 0
    cards: list[str] = field(default_factory=list)


@dataclass
class Game:
    players: list[Player] = field(default_factory=list)
    current: Player | None = None


class Message(BaseModel):
    text: str = ""
    status: str | None = None


def start_game(kind=Game, player=Player):
    first = player(1)
    return kind([player(), first], first)


def is_linked(game):
    return game.current is game.players[1]


def reload(kind, value, new_kind=None, upgrade=None):
    declared = Persistent(kind, 1, None)
    declared.check(value, stored := declared.encode(value), b"")
    return Persistent(new_kind or kind, 2 if upgrade else 1, upgrade).decode(stored)


class Table(Actor):
    game = persistent(Game)
    games = entries("games", int, Game)
    messages = entries("messages", int, Message)

    @method
    async def start(self) -> None:
        self.game = start_game()
        await self.games.put(1, self.game)
        await self.messages.put(1, Message(text="a"))

    @method
    async def link(self, is_shared: bool) -> None:
        self.game.current = self.game.players[1] if is_shared else Player(1)

    @method
    async def fail(self) -> None:
        self.game.current.score += 1
        raise ValueError("undone")

    @method
    async def is_linked(self) -> bool:
        return is_linked(self.game)

    @method(interleave=True)
    async def is_linked_for_readers(self) -> bool:
        return is_linked(self.game)

    @method
    async def read_entries(self) -> tuple[bool, set[str]]:
        return is_linked(await self.games.get(1)), (await self.messages.get(1)).model_fields_set


async def test_state_and_entries_are_the_same_after_a_move():
    async with ActorTestCluster([Table], hosts=2) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.start()
        await cluster.move(Table, "a")
        assert await table.is_linked()
        assert await table.read_entries() == (True, {"text"})


async def test_a_link_alone_is_a_change():
    async with ActorTestCluster([Table], hosts=2) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.start()
        for is_shared in (False, True):
            await table.link(is_shared)
            await cluster.move(Table, "a")
            assert await table.is_linked() == is_shared


async def test_setting_a_field_to_its_default_is_a_change():
    box = declare(Message, lambda state: setattr(state, "status", None), lambda state: state.model_fields_set)
    async with ActorTestCluster([box], hosts=2) as cluster:
        actor = cluster.client.actor(box, "a")
        await actor.show()
        await cluster.move(box, "a")
        assert await actor.show() == "set()"
        await actor.change()
        await cluster.move(box, "a")
        assert await actor.show() == "{'status'}"


async def test_reading_a_loaded_state_stores_nothing():
    key = ActorKey("default", "Table", "a")
    async with ActorTestCluster([Table], hosts=2) as cluster:
        await cluster.client.actor(Table, "a").start()
        before = await cluster.store.load(key, 0)
        await cluster.move(Table, "a")
        await cluster.client.actor(Table, "a").is_linked()
        assert await cluster.store.load(key, 0) == before


async def test_rollbacks_and_readers_keep_links():
    async with ActorTestCluster([Table]) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.start()
        with pytest.raises((ActorFailedError, ValueError), match="undone"):
            await table.fail()
        assert await table.is_linked()
        assert await table.is_linked_for_readers()


async def test_resetting_a_model_after_delete_is_no_change():
    async def close(self) -> None:
        await self.context.delete()
        self.state.text = ""

    box = declare(Message, lambda _: Message(text="a"), body={"close": method(close)})
    await deploy(store := await fill(box), box, call="close")
    assert (await store.load(ActorKey("default", "Box", "a"), 0)).value is None


@dataclass(frozen=True)
class Point:
    x: int = 0


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Game, Game([Player(1)], Player(1))),
        (list[Point], [Point()] * 2),
        (list[tuple[int, ...]], [(1, 2)] * 2),
        (Message, Message(text="a", status=None)),
    ],
)
def test_other_values_keep_the_form_that_every_release_reads(kind, value):
    assert Persistent(kind, 1, None).encode(value) == MARK + encode((1, value))


@pytest.mark.parametrize(
    "kind",
    [
        int,
        dict[str, int],
        list[Point],
        Player,
        make_dataclass("Mixed", [("a", list[int] | None, None), ("b", dict[str, int] | None, None)]),
    ],
)
def test_types_that_cannot_share_are_not_searched(kind):
    assert Persistent(kind, 1, None).codec.collect_marks is None


def test_notes_only_add_to_the_value():
    stored = Persistent(Game, 1, None).encode(start_game())
    assert drop_marks(stored) == MARK + encode((1, start_game()))


def test_stored_form_is_stable():
    stored = MARK + encode(
        (
            1,
            {"a": [{"text": "x", "status": None}], "b": [{"text": "x", "status": None}]},
            {"shared": [[["a"], ["b"]], [["a", 0], ["b", 0]]], "unset": [[["status"], [["a", 0], ["b", 0]]]]},
        )
    )
    declared = Persistent(dict[str, list[Message]], 1, None)
    value = declared.decode(stored)
    assert value["a"] is value["b"]
    assert value["a"][0].model_fields_set == {"text"}
    assert declared.encode(value) == stored


async def test_a_value_that_contains_itself_is_refused():
    value = {}
    value["self"] = value
    with pytest.raises(ActorFailedError, match="contains itself"):
        await read_after_move(dict[str, Any], lambda _: value)


# -- unusual places


class Hand(NamedTuple):
    name: str
    cards: list[str]


class Deck(RootModel[list[str]]): ...


class Tag(BaseModel, frozen=True):
    name: str = ""
    labels: frozenset[str] = frozenset()


@dataclass
class Seat:
    number: int = 0

    def __hash__(self):
        return self.number


@dataclass(frozen=True, eq=False)
class Token: ...


class Odd(BaseModel, extra="allow"):
    hand: Hand | None = None
    deck: Deck | None = None
    queue: deque[list[str]] = deque()
    groups: defaultdict[UUID, list[str]] = defaultdict(list)
    either: list[int] | list[list[str]] | None = None


def test_list_is_shared_between_unusual_places():
    cards, key = ["ace"], uuid4()
    value = Odd(deck=Deck([]))
    value.hand, value.deck.root, value.groups[key], value.either = Hand("a", cards), cards, cards, [cards]
    value.queue.append(cards)
    value.other = {"deep": [cards]}
    back = reload(Odd, value)
    found = [back.hand.cards, back.deck.root, back.groups[key], back.either[0], back.queue[0], back.other["deep"][0]]
    assert len({*map(id, found)}) == 1
    assert back == value


def test_undeclared_fields_of_a_model_share_a_list():
    class Open(BaseModel, extra="allow"): ...

    back = reload(Open, Open(a=(cards := []), b=cards))
    assert back.a is back.b


@pytest.mark.parametrize("container", [set, frozenset])
def test_member_of_a_set_is_shared(container):
    kind = make_dataclass("Room", [("taken", Seat | None, None), ("seats", container[Seat] | None, None)])
    seats = [Seat(number) for number in (300, 2, 41)]
    back = reload(kind, kind(seats[2], container(seats)))
    assert [seat.number for seat in back.seats if seat is back.taken] == [41]


def test_members_of_a_set_keep_their_set_fields():
    tags = {Tag(name="a"), Tag(labels=frozenset("xyz")), Tag(name="b", labels=frozenset()), Tag()}
    assert {tag: tag.model_fields_set for tag in reload(set[Tag], tags)} == {tag: tag.model_fields_set for tag in tags}


def test_frozen_object_that_compares_by_identity_is_shared():
    back = reload(list[Token], [Token()] * 2 + [Token()])
    assert [back.index(each) for each in back] == [0, 0, 2]


def test_link_does_not_convert_integers():
    kind = make_dataclass("Both", [("a", list[float] | None, None), ("b", list[int] | None, None)])
    back = reload(kind, kind(numbers := [1], numbers))
    assert back.a is back.b
    assert type(back.b[0]) is int


# -- classes that run code when they are loaded


@dataclass
class IndexedGame(Game):
    def __post_init__(self):
        self.players = list(self.players)
        self._index = dict(enumerate(self.players))
        self._current = self.current


class ModelGame(BaseModel):
    players: list[Player] = []
    current: Player | None = None

    @cached_property
    def index(self):
        return [*self.players, self.current]

    @model_validator(mode="after")
    def check(self):
        assert len(self.index) < 10
        return self


def test_private_index_refers_to_the_shared_object():
    game = reload(IndexedGame, start_game(IndexedGame))
    assert game._index[1] is game._current is game.current is game.players[1]


def test_cache_that_a_validator_fills_refers_to_the_shared_object():
    game = reload(ModelGame, ModelGame(players=[first := Player()], current=first))
    assert game.index[0] is game.index[1] is game.current is game.players[0]


def test_private_attribute_of_a_model_is_refused():
    class Guests(BaseModel):
        _names: list[str] = []

    with pytest.raises(TypeError, match=r"Guests\._names is private.*cached_property"):
        persistent(list[Guests])


# -- other releases


def make_game(player, *names):
    fields = {"players": (list[player], field(default_factory=list))} | dict.fromkeys(names, (player | None, None))
    return make_dataclass("Game", [(name, *each) for name, each in fields.items()])


def test_link_holds_although_each_copy_gets_another_default():
    player = make_dataclass("Player", [("token", UUID, field(default_factory=uuid4))], bases=(Player,))
    assert is_linked(reload(Game, start_game(), make_game(player, "current")))


def test_new_validator_that_moves_objects_links_no_strangers(caplog, monkeypatch):
    @dataclass
    class Ranked(Game):
        def __post_init__(self):
            self.players.sort(key=lambda each: -each.score)

    monkeypatch.setattr(marks, "_split_classes", set())
    assert reload(Game, start_game(), Ranked) == Ranked([Player(1), Player()], Player(1))
    assert "a shared object is now two" in caplog.text


def test_upgrade_converts_a_shared_object_once_and_may_move_it():
    def upgrade(_, stored):
        for each in (*stored["players"], stored["current"]):
            each["score"] *= 10
        return {"players": stored["players"][::-1], "active": stored["current"]}

    game = reload(Game, start_game(), make_game(Player, "active"), upgrade)
    assert game.active is game.players[0]
    assert game.active.score == 10


def test_upgrade_may_rebuild_a_shared_object_in_its_place():
    def upgrade(_, stored):
        return {"players": [{"score": each["score"]} for each in stored["players"]], "current": {"score": 1}}

    assert is_linked(reload(Game, start_game(), upgrade=upgrade))


def test_upgrade_sets_the_fields_that_it_changes():
    def upgrade(_, stored):
        return {key: each | {"status": "sent"} for key, each in stored.items()}

    back = reload(dict[UUID, Message], {(key := uuid4()): Message()}, upgrade=upgrade)
    assert back[key].model_fields_set == {"status"}


async def test_release_that_lacks_a_field_keeps_its_link():
    def play(game):
        game.players[-1].score += 1
        game.players.insert(0, Player())

    new = declare(Game, lambda _: start_game(), lambda game: (game.current is game.players[3], game.current.score))
    store, old = await fill(new), declare(make_game(Player), play)
    async with ActorTestCluster([old], store=store) as cluster:
        for _ in range(2):
            await cluster.client.actor(old, "a").change()
    assert await deploy(store, new) == "(True, 3)"


async def test_release_that_removes_a_shared_object_leaves_its_other_place_alone():
    new = declare(Game, lambda _: start_game(), lambda game: (is_linked(game), game.current.score))
    store = await fill(new)
    await deploy(store, declare(make_game(Player), lambda game: replace(game, players=[Player()] * 2)), call="change")
    assert await deploy(store, new) == "(False, 1)"


async def test_release_that_lacks_a_field_leaves_it_unset_in_state_and_entries():
    def release(model):
        class Chat(Actor):
            recent = persistent(list[model])
            history = entries("history", int, model)

            @method
            async def change(self) -> None:
                entry = await self.history.get(1) or model()
                self.recent = self.recent or [model()]
                for each in (entry, *self.recent):
                    each.text += "a"
                await self.history.put(1, entry)

            @method
            async def show(self) -> list[dict[str, Any]]:
                return [each.model_dump(exclude_unset=True) for each in (await self.history.get(1), *self.recent)]

        return Chat

    store = await fill(release(Message))
    await deploy(store, release(create_model("Message", text=(str, ""))), call="change")
    assert await deploy(store, release(Message)) == [{"text": "aa"}] * 2


@pytest.mark.parametrize(
    ("kind", "build"),
    [
        (list[Seat], list),
        (tuple[Seat, ...], tuple),
        (frozenset[Seat], frozenset),
        (dict[int, Seat], lambda seats: dict(enumerate(seats))),
    ],
)
def test_work_grows_linearly_with_the_links(kind, build):
    declared = Persistent(list[kind], 1, None)

    def count_bytecodes(length):
        seats, events = [Seat(number) for number in range(length)], []

        def trace(frame, *_):
            frame.f_trace_opcodes = True
            events.append(None)
            return trace

        former = sys.gettrace()
        sys.settrace(trace)
        try:
            one, other = declared.decode(declared.encode([build(seats), build(seats)]))
        finally:
            sys.settrace(former)
        assert {*map(id, one.values() if kind == dict[int, Seat] else one)} == {
            *map(id, other.values() if kind == dict[int, Seat] else other)
        }
        return len(events)

    count_bytecodes(1)  # fills the caches
    assert count_bytecodes(80) < 4.2 * count_bytecodes(20)
