"""Tests boundary values of host validation, and small calculations."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from callboard.host import Actor, ActorFailedError, ActorKey, Commit, HostSettings, MemoryStore, method
from callboard.host.actor.state import MARK
from callboard.host.common.errors import BusyError
from callboard.host.common.limits import shorten_for_drift
from callboard.host.common.remote_errors import serialize_exception
from callboard.host.common.stats import Histogram
from callboard.host.common.validation import NAME_BYTES_MAX, SettingError, find_name_problem
from callboard.host.health import RECENT_MS, SAMPLE_MS
from callboard.host.runtime.calls.early_calls import EarlyCalls
from callboard.host.runtime.context.timers import Timers
from callboard.host.serialization import type_checks
from callboard.host.serialization.round_trip import Codec, describe_encoding_error
from callboard.host.serialization.unknown_fields import find_unknown_fields
from callboard.host.stores import ownership, postgres
from callboard.testing.virtual_time import advance, settle
from tests.support.cart import Cart
from tests.support.single_host import NAMESPACE, LoneHost

pytestmark = pytest.mark.virtual_time


def test_name_length_limits() -> None:
    accepted = [find_name_problem("name", "n" * size) is None for size in (0, 1, NAME_BYTES_MAX, NAME_BYTES_MAX + 1)]
    assert accepted == [False, True, True, False]


def test_an_address_for_metrics_is_checked_immediately() -> None:
    with pytest.raises(SettingError, match="metrics"):
        HostSettings(metrics="nowhere")


def test_an_ownership_record_rejects_a_negative_fence() -> None:
    assert [ownership._find_fence_problem(fence, 10**12) is None for fence in (-1, 0)] == [False, True]


def test_a_duration_is_shortened_by_the_errors_of_two_clocks() -> None:
    assert [shorten_for_drift(1100, error_ppm) for error_ppm in (0, 100_000)] == [1100, 900]


def test_a_histogram_has_the_sum_of_its_times() -> None:
    durations = Histogram()
    for seconds in (0.25, 2):
        durations.add(seconds)
    assert (durations.total_s, durations.list_buckets()[-1]) == (2.25, ("+Inf", 2))


async def test_early_calls_are_bounded_and_release_their_permits() -> None:
    early = EarlyCalls(2)
    for _ in range(2):
        waiting = [asyncio.ensure_future(early.wait("A", 0, 1000)) for _ in range(3)]
        await settle()
        assert isinstance(waiting[2].exception(), BusyError)
        waiting[0].cancel()
        early.wake()
        await settle()
        assert waiting[1].result() is None


class Pair(msgspec.Struct, array_like=True):
    first: int
    second: int


def test_an_array_with_more_fields_than_its_class_is_rejected() -> None:
    assert find_unknown_fields([Pair(1, 2)], msgspec.msgpack.encode([[1, 2]]), Codec(list[Pair])) is None
    with pytest.raises(ValueError, match="Pair has 3 fields; this host knows 2"):
        find_unknown_fields([Pair(1, 2)], msgspec.msgpack.encode([[1, 2, 3]]), Codec(list[Pair]))


class Plain(Actor):
    """Keeps bytes."""

    @method
    async def load(self) -> bytes | None:
        return await self.context.load()


async def test_an_actor_that_keeps_bytes_does_not_get_those_of_a_persistent_attribute() -> None:
    store = MemoryStore()
    await store.commit(
        Commit(ActorKey(NAMESPACE, "Plain", "a"), MARK + b"of a newer release", expected_version=0, fence=0)
    )
    host = LoneHost(Plain, store=store)
    host.give()
    with pytest.raises(ActorFailedError, match="only a newer release can use it"):
        await host.actor(Plain).load()


async def test_a_host_counts_its_reminders_even_if_it_has_none() -> None:
    families = {each.name: each for each in LoneHost(Plain).metrics.collect()}
    assert [each.value for each in families["callboard_host_reminder_deliveries"].samples] == [0, 0]


def test_the_path_to_an_unencodable_value_is_truncated() -> None:
    value: object = object()
    for _ in range(50):
        value = {"a_long_name": value}
    assert len(describe_encoding_error(value, TypeError("no"))) < 300


async def test_an_actor_has_a_bounded_number_of_timers() -> None:
    timers, activation = Timers(Mock(), 2), Mock(timers={}, closing=None, loop=asyncio.get_running_loop())
    for name in "aba":
        timers.start(activation, name, Mock(), 1000, None)
    with pytest.raises(ValueError, match="has 2 timers, the most allowed"):
        timers.start(activation, "c", Mock(), 1000, None)
    for timer in activation.timers.values():
        timer.cancel()


def test_the_notes_of_an_exception_travel_only_in_its_traceback() -> None:
    error = KeyError("sku")
    error.add_note("a note")
    assert b"a note" not in serialize_exception(error, "sku").state


async def test_a_transaction_within_another_one_is_part_of_it() -> None:
    session = Mock(in_transaction=False, execute=AsyncMock())
    async with postgres._Session.transaction(session), postgres._Session.transaction(session):
        pass
    assert [each.args for each in session.execute.call_args_list] == [
        ("BEGIN ISOLATION LEVEL READ COMMITTED",),
        ("COMMIT",),
    ]


def test_a_recursive_alias_is_rejected_as_recursive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type_checks, "Codec", Mock(side_effect=RecursionError("too deep")))
    with pytest.raises(TypeError, match="a recursive alias"):
        type_checks._build_codec(int, stored=True)


async def test_a_health_report_covers_about_a_minute_of_turns() -> None:
    host, renewal_ms = LoneHost(Cart), 2000
    host.give()
    for _ in range(3 * RECENT_MS // renewal_ms):
        await advance(renewal_ms)
        await host.actor(Cart).add(1)
        host.report_load()
    assert RECENT_MS - 2 * SAMPLE_MS <= host._health.report().turns * renewal_ms <= RECENT_MS
