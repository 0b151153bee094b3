"""Tests that an actor's exception reaches the caller with its class, message, attributes and traceback."""

import asyncio
import io
import pickle
import queue
import sys
import traceback
import types
from dataclasses import dataclass
from datetime import datetime
from email.message import Message
from http import HTTPStatus
from urllib.error import HTTPError
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from callboard.host import Actor, ActorFailedError, BadCallError, DeactivationReason, method
from callboard.host.common.remote_errors import CAUSES_MAX, STATE_BYTES_MAX, SerializedException, serialize_exception
from callboard.testing import ActorTestCluster
from callboard.util.tracebacks import TEXT_BYTES_MAX, TRACEBACK_CHARACTERS_MAX, sanitize_text


class SoldOutError(Exception):
    """An exception whose constructor parameters differ from its `args`."""

    def __init__(self, item: str, left: int) -> None:
        super().__init__(f"{item}: {left} left")
        self.item, self.left, self.shelf = item, left, object()


def raise_and_serialize(error: BaseException) -> SerializedException:
    """Raise `error` so that it has a traceback, and return its serialized form."""
    try:
        raise error
    except BaseException as found:  # noqa: BLE001
        return serialize_exception(found, str(found))


def test_exception_keeps_class_message_and_attributes() -> None:
    serialized = raise_and_serialize(SoldOutError("tea", 0))
    arrived = serialized.to_exception()
    assert isinstance(arrived, SoldOutError)
    assert (str(arrived), arrived.item, arrived.left, hasattr(arrived, "shelf")) == ("tea: 0 left", "tea", 0, False)
    assert "raise error" in serialized.traceback
    for error in (
        FileNotFoundError(2, "none", "a.txt"),
        KeyError("x"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "no"),
    ):
        found = raise_and_serialize(error).to_exception()
        assert (type(found), str(found)) == (type(error), str(error))


KEYS = st.one_of(
    *(st.decimals(allow_nan=False), st.uuids(), st.dates(), st.datetimes(), st.times(), st.timedeltas()),
    *(st.sampled_from(HTTPStatus), st.sampled_from(DeactivationReason), st.none(), st.integers(0, 9), st.just("a")),
)
VALUES = st.recursive(
    KEYS | st.sets(KEYS, max_size=1) | st.frozensets(KEYS, max_size=1),
    lambda parts: st.lists(parts) | st.tuples(parts, parts) | st.dictionaries(KEYS, parts),
    max_leaves=4,
)


@pytest.mark.slow
@given(VALUES)
def test_arguments_and_attributes_arrive_with_their_types(value: object) -> None:
    error = ValueError(value)
    vars(error)["value"] = value
    arrived = serialize_exception(error, "").to_exception()
    assert arrived is not None
    assert (arrived.args, vars(arrived), type(arrived.args[0])) == (error.args, vars(error), type(value))


@pytest.mark.parametrize("value", [object(), "x" * STATE_BYTES_MAX, [0] * STATE_BYTES_MAX], ids=type)
def test_dropped_attributes_are_listed_in_note(value: object) -> None:
    error = SoldOutError("tea", 0)
    error.shelf = value
    note = "The actor's host could not send these attributes: shelf"
    assert vars(raise_and_serialize(error).to_exception()) == {"item": "tea", "left": 0, "__notes__": [note]}


@pytest.mark.parametrize("name", ["http:HTTPStatus", "nowhere:Status", "builtins:bytearray"])
def test_unknown_enum_member_arrives_as_plain_value(name: str) -> None:
    """A value that is not a known enum member must stay plain, so that senders cannot instantiate arbitrary classes."""
    state = msgspec.msgpack.encode([[msgspec.msgpack.Ext(0, msgspec.msgpack.encode([name, 7]))], {}])
    assert repr(SerializedException("builtins:ValueError", state).to_exception()) == "ValueError(7)"


@attrs.define
class RejectedError(Exception):
    item: str
    shelf: object
    unset: int = attrs.field(init=False)


@dataclass(slots=True)
class LateError(RejectedError):
    days: int


def test_the_error_of_a_call_can_be_pickled() -> None:
    error = pickle.loads(  # noqa: S301
        pickle.dumps(ActorFailedError("SoldOutError", "tea", raise_and_serialize(SoldOutError("tea", 0))))
    )
    assert (str(error), type(error.__cause__), len(error.__notes__)) == ("SoldOutError: tea", SoldOutError, 1)


def test_slotted_exception_keeps_attributes() -> None:
    rejected, late = raise_and_serialize(RejectedError("tea", object())).to_exception(), LateError(2)
    assert isinstance(rejected, RejectedError)
    assert (rejected.item, hasattr(rejected, "shelf"), hasattr(rejected, "unset")) == ("tea", False, False)
    late.item = "tea"
    arrived = raise_and_serialize(late).to_exception()
    assert isinstance(arrived, LateError)
    assert (arrived.item, arrived.days) == ("tea", 2)


def test_exception_group_keeps_its_members() -> None:
    def group(rejected: object) -> BaseException:
        inner = ExceptionGroup("two tasks", [SoldOutError("tea", 0), ValueError(rejected)])
        return BaseExceptionGroup("all", [inner, KeyboardInterrupt()])

    arrived = raise_and_serialize(group(object)).to_exception()
    assert repr(arrived) == repr(group(str(object)))
    assert isinstance(arrived, BaseExceptionGroup)
    assert arrived.subgroup(SoldOutError) is not None


def test_unserializable_exceptions_keep_class_and_message() -> None:
    assert repr(raise_and_serialize(ValueError(object)).to_exception()) == f"ValueError({str(object)!r})"
    large = raise_and_serialize(ValueError("x" * 2 * STATE_BYTES_MAX))
    assert len(large.state) <= STATE_BYTES_MAX
    assert len(large.traceback) == TRACEBACK_CHARACTERS_MAX
    assert len(sanitize_text("x" * 2 * TEXT_BYTES_MAX)) == TEXT_BYTES_MAX
    assert isinstance(large.to_exception(), ValueError)


class ManyError(Exception):
    """An exception whose `__len__` needs an unserializable attribute. Formatting a traceback calls `__len__`."""

    def __init__(self) -> None:
        self.parts = range(2)

    def __len__(self) -> int:
        return len(self.parts)


def test_error_with_incomplete_cause_is_printable() -> None:
    with HTTPError("/hook", 501, "Not Implemented", Message(), io.BytesIO()) as rejected:
        for error in (rejected, ManyError()):
            arrived = ActorFailedError(type(error).__name__, str(error), raise_and_serialize(error))
            assert "raise error" in "".join(traceback.format_exception(arrived))


def test_only_locally_known_exception_classes_are_rebuilt() -> None:
    serialized = raise_and_serialize(SoldOutError("tea", 0))
    for name in ("nowhere:SoldOutError", "builtins:object", "os:system", "", f"{__name__}:raise_and_serialize"):
        assert evolve(serialized, class_name=name).to_exception() is None
    assert evolve(serialized, state=b"\xc1").to_exception() is None


EXIT_EXCEPTIONS = (SystemExit, KeyboardInterrupt, GeneratorExit)
"""Exceptions that normally stop a program, an event loop or a coroutine. Actors can raise them too."""


class Rejecting(msgspec.Struct):
    """An argument that raises `SystemExit` when it is decoded."""

    text: str

    def __post_init__(self) -> None:
        if self.text == "usage":
            raise SystemExit(self.text)


class Leaver(Actor):
    """An actor that raises exit exceptions, as a command-line library would."""

    @method
    async def parse(self, kind: int) -> None:
        self.kind = kind
        raise EXIT_EXCEPTIONS[kind]("usage: ...")

    @method
    async def read(self, argument: Rejecting) -> None:
        raise NotImplementedError

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        raise EXIT_EXCEPTIONS[self.kind]


@pytest.mark.slow
async def test_exit_exception_in_actor_does_not_stop_host() -> None:
    async with ActorTestCluster(actors=[Leaver], hosts=2) as cluster:
        before = cluster.clock.now_ms()
        for kind, error in enumerate(EXIT_EXCEPTIONS):
            for _ in range(2):
                with pytest.raises(ActorFailedError, match=f"{error.__name__}: usage"):
                    await cluster.client.actor(Leaver, "a").parse(kind)
                await cluster.move(Leaver, "a")
        bad = msgspec.convert({"text": "fine"}, Rejecting)
        bad.text = "usage"
        with pytest.raises(BadCallError, match="usage"):
            await cluster.client.actor(Leaver, "a").read(bad)
        assert len(cluster.hosts) == 2
        assert cluster.clock.now_ms() - before < 5_000  # no caller waited for its deadline


class RequestError(Exception):
    """An exception whose message needs an unserializable attribute."""

    def __init__(self) -> None:
        self.request = object()

    def __str__(self) -> str:
        return f"{self.request} failed"


def test_unprintable_exception_is_not_rebuilt() -> None:
    assert serialize_exception(RequestError(), "failed").to_exception() is None


def test_exception_class_is_found_if_script_has_same_name_as_its_module(monkeypatch: pytest.MonkeyPatch) -> None:
    script = types.ModuleType("__main__")
    script.__file__ = "/usr/bin/queue"
    monkeypatch.setitem(sys.modules, "__main__", script)
    assert isinstance(serialize_exception(queue.Full(), "").to_exception(), queue.Full)


@pytest.mark.parametrize("fold", [0, 1])
def test_times_in_an_exception_keep_their_named_zone(fold: int) -> None:
    repeated = datetime(2024, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=fold)
    error = ValueError(repeated, [repeated.timetz()])
    assert repr(serialize_exception(error, "").to_exception()) == repr(error)


@dataclass(frozen=True)
class Shortage:
    item: object


@attrs.frozen
class SlottedShortage:
    item: object


class ShortageStruct(msgspec.Struct, frozen=True):
    item: object


class ShortageModel(pydantic.BaseModel):
    item: object


@pytest.mark.parametrize("kind", [Shortage, SlottedShortage, ShortageStruct, ShortageModel])
def test_exception_keeps_dataclasses_and_models(kind: type) -> None:
    error = ValueError(kind(item=[kind(item=HTTPStatus.GONE)]))
    vars(error).update(shortage=error.args[0], shelf=kind(item=object()))
    arrived = raise_and_serialize(error).to_exception()
    assert repr(arrived) == repr(error)
    note = "The actor's host could not send these attributes: shelf"
    assert vars(arrived) == {"shortage": error.args[0], "__notes__": [note]}


@pytest.mark.parametrize("name", ["Unknown", "Leaver", "Shortage", "SlottedShortage", "ShortageStruct"])
def test_object_that_cannot_be_rebuilt_arrives_as_dict(name: str) -> None:
    record = msgspec.msgpack.Ext(0, msgspec.msgpack.encode([f"{__name__}:{name}", {"sku": 7}]))
    arrived = SerializedException("builtins:ValueError", msgspec.msgpack.encode([[record], {}])).to_exception()
    assert repr(arrived) == "ValueError({'sku': 7})"


@pytest.mark.parametrize("in_arguments", [False, True])
def test_oversized_exception_keeps_its_small_attributes(*, in_arguments: bool) -> None:
    large = Shortage("x" * (STATE_BYTES_MAX * 2 // 3))
    error = ValueError(large if in_arguments else "sold out")
    vars(error).update(first=large, second=large, status=409)
    arrived = raise_and_serialize(error).to_exception()
    assert arrived is not None
    assert (arrived.args, vars(arrived)["status"]) == (error.args, 409)
    assert arrived.__notes__[0].endswith("first, second" if in_arguments else ": second")


def test_set_of_objects_of_unknown_class_arrives_as_list(monkeypatch: pytest.MonkeyPatch) -> None:
    sent = raise_and_serialize(ValueError({Shortage("tea")}))
    monkeypatch.delitem(globals(), "Shortage")
    assert repr(sent.to_exception()) == "ValueError([{'item': 'tea'}])"


def list_chain(error: BaseException | None) -> list[BaseException]:
    """Return an exception and its causes. A group stands for its first member."""
    if isinstance(error, BaseExceptionGroup):
        return list_chain(error.exceptions[0])
    return [] if error is None else [error, *list_chain(error.__cause__)]


class Relay(Actor):
    """Calls a line of actors, the last of which raises. Each step says how one actor makes its call."""

    @method
    async def order(self, item: str, steps: list[str]) -> None:
        if not steps:
            raise SoldOutError(item, 0)
        call = self.context.actor(Relay, str(len(steps))).order(item, steps[1:])
        if steps[0] == "task group":
            async with asyncio.TaskGroup() as group:
                group.create_task(call)
            return
        try:
            await call
        except ActorFailedError as error:
            if steps[0] == "wrap":
                raise LookupError(7) from error
            if steps[0] == "unwrap" and error.__cause__ is not None:
                raise error.__cause__  # noqa: B904
            raise


@pytest.mark.parametrize(
    ("item", "steps"),
    [
        ("tea", ["pass"]),
        ("tea" * 10_000, ["pass"] * 3),
        ("tea", ["pass", "unwrap", "pass"]),
        ("tea", ["pass", "task group"] * 3),
        pytest.param("tea", ["pass"] * CAUSES_MAX + ["wrap"] + ["pass"] * CAUSES_MAX, marks=pytest.mark.slow),
    ],
    ids=["one", "large", "unwrapped", "task groups", "deep"],
)
async def test_exception_survives_nested_calls(item: str, steps: list[str]) -> None:
    async with ActorTestCluster(actors=[Relay], hosts=2) as cluster:
        with pytest.raises(ActorFailedError) as raised:
            await cluster.client.actor(Relay, "first").order(item, steps)
    *wrapped, original = (link for link in list_chain(raised.value) if not isinstance(link, ActorFailedError))
    assert isinstance(original, SoldOutError)
    assert (original.item, original.left) == (item, 0)
    assert list(map(repr, wrapped)) == ["LookupError(7)"] * steps.count("wrap")


def test_exception_passes_through_a_host_that_lacks_its_classes(monkeypatch: pytest.MonkeyPatch) -> None:
    error = SoldOutError("tea", 0)
    error.shelf = Shortage("tea")
    sent = raise_and_serialize(error)
    with monkeypatch.context() as patched:
        patched.delitem(globals(), "SoldOutError")
        patched.delitem(globals(), "Shortage")
        sent = raise_and_serialize(ActorFailedError("SoldOutError", "tea", sent))
        assert len(list_chain(sent.to_exception())) == 1
    assert vars(list_chain(sent.to_exception())[-1]) == vars(error)


@pytest.mark.parametrize(("size", "kept"), [(0, CAUSES_MAX), (STATE_BYTES_MAX // 3, 2)])
def test_long_chain_keeps_its_innermost_causes(size: int, kept: int) -> None:
    error = None
    for number in range(2 * CAUSES_MAX + 1):
        cause = error
        error = ValueError(number, "x" * size)
        error.__cause__ = cause
    assert error is not None
    chain = list_chain(serialize_exception(error, "").to_exception())
    assert [link.args[0] for link in chain] == [2 * CAUSES_MAX, *reversed(range(kept))]


def test_cycle_of_causes_is_cut() -> None:
    member = ValueError("tea")
    member.__cause__ = ExceptionGroup("one task", [member])
    arrived = raise_and_serialize(member).to_exception()
    assert arrived is not None
    assert repr(arrived.__cause__) == repr(member.__cause__)


def test_exception_group_keeps_its_members_if_their_causes_are_too_large() -> None:
    group = ExceptionGroup("two tasks", [KeyError("tea"), KeyError("milk")])
    for member in group.exceptions:
        member.__cause__ = ValueError("x" * (STATE_BYTES_MAX // 2))
    assert repr(raise_and_serialize(group).to_exception()) == repr(group)


def test_notes_are_sent_only_in_traceback() -> None:
    error = KeyError("sku")
    error.add_note("a note")
    assert b"a note" not in serialize_exception(error, "sku").state
