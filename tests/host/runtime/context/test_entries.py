"""Tests the rules, limits and schema changes of entries. tests/properties/reference checks their atomicity."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, make_dataclass, replace
from typing import Any, ClassVar, Generic, TypeVar, assert_type, cast

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    ActorQuery,
    Commit,
    Entries,
    Host,
    MemoryStore,
    StateStore,
    entries,
    method,
    persistent,
)
from callboard.host.actor.definition import ActorType
from callboard.host.serialization import unknown_fields
from callboard.testing import ActorTestCluster
from callboard.testing.property_checks import check_releases, check_values
from tests.properties.reference.faulty_link import FaultyLink

pytestmark = pytest.mark.virtual_time
T = TypeVar("T")
MIB = 1024 * 1024


@dataclass
class Note:
    text: str


@dataclass
class NewerNote:
    text: str
    stars: int = 0


@dataclass
class RenamedNote:
    body: str = ""


Script = Callable[[Any], Awaitable[object]]


class Scripted(Actor):
    type_name = "Notebook"
    count = persistent(int)
    script: ClassVar[Script]
    result: ClassVar[object]

    @method
    async def run(self) -> None:
        Scripted.result = await Scripted.script(self)


class Notebook(Scripted):
    type_name = "Notebook"
    notes = entries("notes", str, Note)
    pages = entries("note", int, bytes)

    @method(interleave=True)
    async def watch(self, writes: bool = False) -> AsyncIterator[int]:
        while True:
            if writes:
                await self.pages.put(0, b"")
            yield self.count
            await asyncio.sleep(0.01)

    @method(interleave=True)
    async def look(self, after_s: float) -> int:
        await asyncio.sleep(after_s)
        return len(await self.notes.scan())

    async def check_types(self) -> None:
        """Only mypy reads this. It reports an ignored error that does not occur."""
        assert_type(self.notes, Entries[str, Note])
        assert_type(await self.notes.get("a"), Note | None)
        assert_type(await self.pages.scan(), dict[int, bytes])
        await self.notes.put(1, Note(""))  # type: ignore[arg-type]
        await self.notes.put("a", "text")  # type: ignore[arg-type]


def declare(value: Any, name: str = "notes", key: Any = str, **options: Any) -> type[Scripted]:
    return type("Notebook", (Scripted,), {"type_name": "Notebook", "notes": entries(name, key, value, **options)})


async def run(cluster: ActorTestCluster, script: Script) -> Any:
    Scripted.script = script
    await cluster.client.actor(Scripted, "a").run()
    return Scripted.result


async def run_release(kind: type[Scripted], store: MemoryStore, script: Script) -> Any:
    async with ActorTestCluster([kind], hosts=1, store=store) as cluster:
        return await run(cluster, script)


async def fill(actor: Notebook, count: int, size: int = 0) -> None:
    for key in range(count):
        await actor.pages.put(key, bytes(size))


@pytest.mark.parametrize("is_stored", [False, True])
async def test_keys_sort_as_in_python(is_stored: bool) -> None:
    numbers, texts = [-(2**63), -256, -1, 0, 1, 256, 2**63 - 1], ["", "\0", "a", "a\0", "b", "é", "\uffff", "😀"]

    async def script(actor: Notebook) -> None:
        for number in reversed(numbers):
            await actor.pages.put(number, b"")
        for text in reversed(texts):
            await actor.notes.put(text, Note(text))
        if is_stored:
            await actor.context.save_state()
        maps: list[tuple[Any, Any]] = [(numbers, actor.pages), (texts, actor.notes)]
        for keys, found in maps:
            assert list(await found.scan()) == keys
            assert list(await found.scan(reverse=True, limit=3)) == keys[:-4:-1]
            assert list(await found.scan(after=keys[0], before=keys[3])) == keys[1:3]
            assert list(await found.scan(before=keys[0])) == list(await found.scan(after=keys[3], before=keys[1])) == []
        assert (await actor.notes.get("a"), await actor.notes.get("c")) == (Note("a"), None)

    await run_release(Notebook, MemoryStore(), script)


async def test_values_are_copies() -> None:
    async def script(actor: Notebook) -> object:
        await actor.notes.put("a", note := Note("put"))
        note.text = "changed"
        cast("Note", await actor.notes.get("a")).text = "changed"
        return await actor.notes.get("a")

    assert await run_release(Notebook, MemoryStore(), script) == Note("put")


async def test_actor_with_only_entries_is_listed() -> None:
    await run_release(Notebook, store := MemoryStore(), lambda actor: fill(actor, 1))
    assert await store.list_actors(ActorQuery("default", "Notebook")) == ("a",)


async def in_task(actor: Notebook) -> None:
    async def work() -> None:
        await asyncio.sleep(0.1)
        with pytest.raises(RuntimeError, match="can change entries only in a turn") as error:
            await actor.notes.delete("a")
        Scripted.result = error.value

    actor.context.start_task(work())


async def after_deletion(actor: Notebook) -> None:
    await actor.context.delete()
    assert await actor.pages.scan() == {}
    await actor.pages.put(0, b"")


async def assign(actor: Any) -> None:
    actor.notes = {}


async def put_stray_attribute(actor: Notebook) -> None:
    vars(note := Note(""))["extra"] = 1
    await actor.notes.put("a", note)


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (lambda actor: actor.notes.get(7), "TypeError: entries 'notes': key 7 is not of type str"),
        (lambda actor: actor.pages.delete("7"), "TypeError: entries 'note': key '7' is not of type int"),
        (lambda actor: actor.pages.get(2**63), "ValueError: .* does not fit a signed int64"),
        (lambda actor: actor.notes.get("é" * 257), "ValueError: .* has 514 bytes; the limit is 512"),
        (lambda actor: actor.notes.scan(after="\ud800"), "ValueError: .* not valid Unicode"),
        (lambda actor: actor.notes.scan(limit=1001), "limit 1001 is not between 1 and 1000"),
        (lambda actor: actor.notes.put("a", Note(cast("str", 1))), r"Notebook.notes\['a'\] cannot be saved: .*text"),
        (lambda actor: actor.notes.put("a", object()), r"Notebook.notes\['a'\] cannot be saved"),
        (put_stray_attribute, "cannot be saved: .*extra"),
        (lambda actor: fill(actor, 1, MIB), "cannot be saved: .* the limit is 1048576"),
        (lambda actor: fill(actor, 1001), "cannot change more than 1000 entries"),
        (lambda actor: fill(actor, 17, MIB - 100), "cannot change more than .* 16777216 bytes"),
        (after_deletion, "has deleted its state"),
        (assign, "Notebook.notes cannot be assigned"),
    ],
)
async def test_bad_use_is_rejected_and_loses_nothing(script: Script, error: str) -> None:
    async with ActorTestCluster([Notebook], hosts=1) as cluster:
        await run(cluster, lambda actor: fill(actor, 1, 3))
        with pytest.raises(ActorFailedError, match=error):
            await run(cluster, script)
        assert await run(cluster, lambda actor: actor.pages.scan()) == {0: bytes(3)}


async def test_tasks_and_subscriptions_cannot_write() -> None:
    async with ActorTestCluster([Notebook], hosts=1) as cluster:
        await run(cluster, in_task)
        await cluster.until(lambda: isinstance(Scripted.result, RuntimeError))
        with pytest.raises(ActorFailedError, match="can change entries only in a turn that does not interleave"):
            await anext(cluster.client.actor(Notebook, "a").watch(writes=True))


async def test_scan_is_limited_in_bytes_without_outdated_entries() -> None:
    async def shrink(actor: Notebook) -> None:
        await fill(actor, 17)
        raise ValueError(f"found {len(await actor.pages.scan())}")

    async def drain(actor: Notebook) -> int:
        count = 0
        while page := await actor.pages.scan(limit=1):
            await actor.pages.delete(*page)
            count += 1
        return count

    async with ActorTestCluster([Notebook], hosts=1) as cluster:
        await run(cluster, lambda actor: fill(actor, 16, MIB - 100))
        await run(cluster, lambda actor: actor.pages.put(16, bytes(MIB - 100)))
        with pytest.raises(ActorFailedError, match=r"scan of 'note' with limit=100 .* pass a lower limit"):
            await run(cluster, lambda actor: actor.pages.scan())
        with pytest.raises(ActorFailedError, match="found 17"):
            await run(cluster, shrink)
        assert await run(cluster, drain) == 17


async def test_subscription_sees_nothing_of_a_method_that_reads_and_fails() -> None:
    async def fail(actor: Notebook) -> None:
        actor.count += 1
        await actor.notes.put("half", Note(""))
        await actor.notes.get("a")
        raise ValueError("after the read")

    async def follow() -> None:
        async for count in cluster.client.actor(Notebook, "a").watch():
            assert count == 0

    link = FaultyLink(MemoryStore())
    link.latency_s = 0.1
    async with ActorTestCluster([Notebook], hosts=1, store=cast("StateStore", link)) as cluster:
        await run(cluster, lambda actor: fill(actor, 1))
        following = asyncio.ensure_future(follow())
        await cluster.advance(100)
        with pytest.raises(ActorFailedError, match="after the read"):
            await run(cluster, fail)
        assert not following.done()
        following.cancel()
        assert await run(cluster, lambda actor: actor.notes.scan()) == {}


async def test_overlapping_read_does_not_pair_a_deleted_state_with_no_entries() -> None:
    async with ActorTestCluster([Notebook], hosts=1) as cluster:
        await run(cluster, lambda actor: actor.notes.put("a", Note("")))
        looking = asyncio.ensure_future(cluster.client.actor(Notebook, "a").look(1))
        await cluster.advance(100)
        await run(cluster, lambda actor: actor.context.delete())
        with pytest.raises(ActorFailedError, match="has deleted its state"):
            await looking


async def test_outdated_activation_cannot_read_newer_entries() -> None:
    async with ActorTestCluster([Notebook], hosts=1, store=(store := MemoryStore())) as cluster:
        await run(cluster, lambda actor: fill(actor, 1))
        key = ActorKey("default", "Notebook", "a")
        await store.commit(Commit(key, expected_version=1, fence=store._fences[key]))
        with pytest.raises(ActorFailedError, match="has version 2, not 1"):
            await run(cluster, lambda actor: actor.pages.get(0))
        assert await run(cluster, lambda actor: actor.pages.get(0)) == b""


async def test_values_follow_the_rules_for_schema_changes() -> None:
    async def rewrite(actor: Notebook) -> None:
        note = cast("Note", await actor.notes.get("a"))
        note.text += "!"
        await actor.notes.put("a", note)

    def upgrade(version: int, stored: dict[str, Any]) -> object:
        upgrades.append(version)
        return {"body": stored["text"]}

    store, upgrades = MemoryStore(), list[int]()
    read: Script = lambda actor: actor.notes.get("a")  # noqa: E731
    await run_release(declare(NewerNote), store, lambda actor: actor.notes.put("a", NewerNote("hi", 5)))
    await run_release(Notebook, store, rewrite)
    assert await run_release(declare(NewerNote), store, read) == NewerNote("hi!", 5)
    with pytest.raises(ActorFailedError, match=r"notes\['a'\] does not fit its type: .* give `entries` a higher"):
        await run_release(declare(RenamedNote), store, read)
    for _ in range(2):
        assert await run_release(declare(RenamedNote, version=2, upgrade=upgrade), store, read) == RenamedNote("hi!")
    assert upgrades == [1, 1]


async def test_unknown_fields_stay_with_their_entry(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def declare_release(state: Any, value: Any) -> type[Scripted]:
        return type("Notebook", (declare(value),), {"type_name": "Notebook", "count": persistent(state)})

    async def prepare(actor: Any) -> None:
        actor.count.stars = 9
        for key in ("edited", "moved", "read", "recreated"):
            await actor.notes.put(key, NewerNote(key, 5))

    async def rewrite(actor: Any) -> None:
        notes = await actor.notes.scan()
        await actor.notes.put("edited", replace(notes["edited"], text="!"))
        await actor.notes.put("fresh", Note(""))
        await actor.notes.put("target", notes["moved"])
        await actor.notes.delete("recreated")
        await actor.notes.put("recreated", Note(""))

    monkeypatch.setattr(unknown_fields, "_warned", set())
    newer = declare_release(make_dataclass("Cover", [("stars", int, 0)]), NewerNote)
    await run_release(newer, store := MemoryStore(), prepare)
    await run_release(declare_release(make_dataclass("Cover", []), Note), store, rewrite)
    stars = {key: note.stars for key, note in (await run_release(newer, store, lambda a: a.notes.scan())).items()}
    assert stars == {"edited": 5, "fresh": 0, "moved": 5, "read": 5, "recreated": 0, "target": 5}
    assert "dropping unknown fields" not in caplog.text


async def test_on_deactivate_need_not_know_of_a_deletion(caplog: pytest.LogCaptureFixture) -> None:
    class Tidy(Notebook):
        type_name = "Notebook"

        async def on_deactivate(self, reason: object) -> None:
            await self.pages.put(len(await self.pages.scan()), b"")

    await run_release(Tidy, store := MemoryStore(), lambda actor: actor.context.delete())
    assert await run_release(Notebook, store, lambda actor: actor.pages.scan()) == {}
    assert "raised" not in caplog.text


@pytest.mark.slow
def test_property_checks_cover_entries() -> None:
    check_values(Notebook)
    check_releases(declare(Note), declare(NewerNote))
    for newer, problem in [
        (declare(RenamedNote), "may be a rename"),
        (declare(Note, name="memos"), "would not find the entries 'notes' with str keys"),
        (declare(Note, key=int), "would not find the entries 'notes' with str keys"),
        (declare(RenamedNote, version=2, upgrade=lambda _, stored: stored["txet"]), "cannot upgrade"),
    ]:
        with pytest.raises(AssertionError, match=problem):
            check_releases(declare(Note), newer)


async def test_generic_class_gets_its_value_type_from_a_subclass() -> None:
    class Shelf(Scripted, Generic[T]):
        items: Entries[int, T] = entries("items", int, cast("type[T]", T))  # type: ignore[misc]

    class Notes(Shelf[Note]):
        type_name = "Notebook"

    with pytest.raises(TypeError, match="type variable T"):
        ActorType.from_class(Shelf)
    await run_release(Notes, store := MemoryStore(), lambda actor: actor.items.put(1, Note("a")))
    assert await run_release(Notes, store, lambda actor: actor.items.get(1)) == Note("a")


@pytest.mark.parametrize(
    ("define", "error"),
    [
        (lambda: declare(Note, name="a b"), "name 'a b' must have"),
        (lambda: declare(Note, key=float), "key must be str or int"),
        (lambda: declare(asyncio.Lock), "Lock cannot be stored"),
        (lambda: declare(Note, version=2), "needs `upgrade`"),
        (lambda: type("A", (Actor,), {"notes": entries("notes", str, Note)}), "A.notes needs a persistent attribute"),
        (lambda: type("A", (Notebook,), {"other": entries("notes", int, Note)}), "both entries named 'notes'"),
    ],
)
def test_bad_declaration_is_rejected(define: Callable[[], type[Actor]], error: str) -> None:
    with pytest.raises(TypeError, match=error):
        ActorType.from_class(define())


def test_store_without_entries_is_rejected() -> None:
    methods = {name: getattr(MemoryStore, name) for name in vars(StateStore) if not name.startswith("_")}
    with pytest.raises(ValueError, match=r"Notebook.notes needs a store with read_entries"):
        Host(actors=[Notebook], store=type("Custom", (), methods)())
