"""Tests that an actor's exception reaches the caller with its class, message, attributes and traceback."""

from __future__ import annotations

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
from callboard.host.common.remote_errors import (
    STATE_BYTES_MAX,
    TEXT_BYTES_MAX,
    TRACEBACK_CHARACTERS_MAX,
    SerializedException,
    sanitize_text,
    serialize_exception,
)
from callboard.testing import ActorTestCluster


class SoldOutError(Exception):
    """Its constructor wants something else than `args`."""

    def __init__(self, item: str, left: int) -> None:
        super().__init__(f"{item}: {left} left")
        self.item, self.left, self.shelf = item, left, object()


def caught(error: BaseException) -> SerializedException:
    """The exception as it travels, raised here."""
    try:
        raise error
    except BaseException as found:  # noqa: BLE001
        return serialize_exception(found, str(found))


def test_an_exception_arrives_with_class_text_and_plain_attributes() -> None:
    travelled = caught(SoldOutError("tea", 0))
    arrived = travelled.to_exception()
    assert isinstance(arrived, SoldOutError)
    assert (str(arrived), arrived.item, arrived.left, hasattr(arrived, "shelf")) == ("tea: 0 left", "tea", 0, False)
    assert "raise error" in travelled.traceback
    for error in (
        FileNotFoundError(2, "none", "a.txt"),
        KeyError("x"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "no"),
    ):
        found = caught(error).to_exception()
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
def test_an_exception_names_the_attributes_that_it_has_lost(value: object) -> None:
    error = SoldOutError("tea", 0)
    error.shelf = value
    note = "The actor's host could not send these attributes: shelf"
    assert vars(caught(error).to_exception()) == {"item": "tea", "left": 0, "__notes__": [note]}


@pytest.mark.parametrize("name", ["http:HTTPStatus", "nowhere:Status", "builtins:bytearray"])
def test_a_sender_cannot_choose_other_classes_and_unknown_members_arrive_as_values(name: str) -> None:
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
    error = pickle.loads(pickle.dumps(ActorFailedError("SoldOutError", "tea", caught(SoldOutError("tea", 0)))))  # noqa: S301
    assert (str(error), type(error.__cause__), len(error.__notes__)) == ("SoldOutError: tea", SoldOutError, 1)


def test_attributes_in_slots_arrive() -> None:
    rejected, late = caught(RejectedError("tea", object())).to_exception(), LateError(2)
    assert isinstance(rejected, RejectedError)
    assert (rejected.item, hasattr(rejected, "shelf"), hasattr(rejected, "unset")) == ("tea", False, False)
    late.item = "tea"
    arrived = caught(late).to_exception()
    assert isinstance(arrived, LateError)
    assert (arrived.item, arrived.days) == ("tea", 2)


def test_the_exceptions_of_a_group_arrive_with_it() -> None:
    def group(rejected: object) -> BaseException:
        inner = ExceptionGroup("two tasks", [SoldOutError("tea", 0), ValueError(rejected)])
        return BaseExceptionGroup("all", [inner, KeyboardInterrupt()])

    arrived = caught(group(object)).to_exception()
    assert repr(arrived) == repr(group(str(object)))
    assert isinstance(arrived, BaseExceptionGroup)
    assert arrived.subgroup(SoldOutError) is not None


def test_unserializable_exceptions_keep_class_and_message() -> None:
    assert repr(caught(ValueError(object)).to_exception()) == f"ValueError({str(object)!r})"
    large = caught(ValueError("x" * 2 * STATE_BYTES_MAX))
    assert len(large.state) <= STATE_BYTES_MAX
    assert len(large.traceback) == TRACEBACK_CHARACTERS_MAX
    assert len(sanitize_text("x" * 2 * TEXT_BYTES_MAX)) == TEXT_BYTES_MAX
    assert isinstance(large.to_exception(), ValueError)


class ManyError(Exception):
    """Python asks for its length when it prints it."""

    def __init__(self) -> None:
        self.parts = range(2)

    def __len__(self) -> int:
        return len(self.parts)


def test_a_caller_can_print_an_error_whose_cause_lacks_an_attribute() -> None:
    with HTTPError("/hook", 501, "Not Implemented", Message(), io.BytesIO()) as rejected:
        for error in (rejected, ManyError()):
            arrived = ActorFailedError(type(error).__name__, str(error), caught(error))
            assert "raise error" in "".join(traceback.format_exception(arrived))


def test_only_locally_known_exception_classes_are_rebuilt() -> None:
    travelled = caught(SoldOutError("tea", 0))
    for name in ("nowhere:SoldOutError", "builtins:object", "os:system", "", f"{__name__}:caught"):
        assert evolve(travelled, class_name=name).to_exception() is None
    assert evolve(travelled, state=b"\xc1").to_exception() is None


ENDING = (SystemExit, KeyboardInterrupt, GeneratorExit)
"""Exceptions with which Python ends programs, event loops and coroutines, and which actors raise too."""


class Rejecting(msgspec.Struct):
    """An argument that ends the program of whoever reads it."""

    text: str

    def __post_init__(self) -> None:
        if self.text == "usage":
            raise SystemExit(self.text)


class Leaver(Actor):
    """Uses a library that was made for command lines."""

    @method
    async def parse(self, kind: int) -> None:
        self.kind = kind
        raise ENDING[kind]("usage: ...")

    @method
    async def read(self, argument: Rejecting) -> None:
        raise NotImplementedError

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        raise ENDING[self.kind]


async def test_an_actor_that_exits_does_not_end_its_host() -> None:
    async with ActorTestCluster(actors=[Leaver], hosts=2) as cluster:
        before = cluster.clock.now_ms()
        for kind, error in enumerate(ENDING):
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


class TextOfAnObjectError(Exception):
    """Its text needs an attribute that does not travel."""

    def __init__(self) -> None:
        self.request = object()

    def __str__(self) -> str:
        return f"{self.request} failed"


def test_an_exception_whose_text_needs_a_lost_attribute_is_not_rebuilt() -> None:
    assert serialize_exception(TextOfAnObjectError(), "failed").to_exception() is None


def test_a_console_script_does_not_hide_the_module_of_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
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
def test_records_in_arguments_and_attributes_arrive(kind: type) -> None:
    error = ValueError(kind(item=[kind(item=HTTPStatus.GONE)]))
    vars(error).update(shortage=error.args[0], shelf=kind(item=object()))
    arrived = caught(error).to_exception()
    assert repr(arrived) == repr(error)
    note = "The actor's host could not send these attributes: shelf"
    assert vars(arrived) == {"shortage": error.args[0], "__notes__": [note]}


@pytest.mark.parametrize("name", ["Unknown", "Leaver", "Shortage", "SlottedShortage", "ShortageStruct"])
def test_a_record_that_the_caller_cannot_rebuild_arrives_as_a_dict(name: str) -> None:
    record = msgspec.msgpack.Ext(0, msgspec.msgpack.encode([f"{__name__}:{name}", {"sku": 7}]))
    arrived = SerializedException("builtins:ValueError", msgspec.msgpack.encode([[record], {}])).to_exception()
    assert repr(arrived) == "ValueError({'sku': 7})"


@pytest.mark.parametrize("in_arguments", [False, True])
def test_large_records_do_not_displace_small_attributes(*, in_arguments: bool) -> None:
    large = Shortage("x" * (STATE_BYTES_MAX * 2 // 3))
    error = ValueError(large if in_arguments else "sold out")
    vars(error).update(first=large, second=large, status=409)
    arrived = caught(error).to_exception()
    assert arrived is not None
    assert (arrived.args, vars(arrived)["status"]) == (error.args, 409)
    assert arrived.__notes__[0].endswith("first, second" if in_arguments else ": second")


def test_a_set_of_unknown_records_arrives_as_a_list(monkeypatch: pytest.MonkeyPatch) -> None:
    sent = caught(ValueError({Shortage("tea")}))
    monkeypatch.delitem(globals(), "Shortage")
    assert repr(sent.to_exception()) == "ValueError([{'item': 'tea'}])"


def test_the_notes_of_an_exception_travel_only_in_its_traceback() -> None:
    error = KeyError("sku")
    error.add_note("a note")
    assert b"a note" not in serialize_exception(error, "sku").state
