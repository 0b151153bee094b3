"""Tests barrier protocol cases that transcripts omit: server misuse, late or unusual messages, and batching."""

from __future__ import annotations

import pytest

from callboard.core.dapr.barrier import BarrierNamespace, step_of
from callboard.core.dapr.events import (
    BarrierSettings,
    BarrierTick,
    BatchCommitted,
    BatchFailed,
    CloseSidecar,
    Effect,
    Event,
    HostOperation,
    MessageReceived,
    OrderWritten,
    Phase,
    ProposeBatch,
    SendOrder,
    SidecarReport,
    Started,
    StreamClosed,
    StreamOpened,
    TablesChanged,
)
from callboard.core.state.commands import Removal, encoded_bytes
from callboard.core.state.sidecar_records import SidecarMember, SidecarRecord
from callboard.core.state.versions import Version

HEARTBEAT = SidecarReport("old", "app-old", ("T1",), operation=HostOperation.UNKNOWN)
"""Of a sidecar of 1.16, which acknowledges with it whatever it has got."""


def started(settings: BarrierSettings | None = None) -> BarrierNamespace:
    protocol = BarrierNamespace(settings or BarrierSettings())
    assert protocol.handle(Started(Version(), {}), 0) == []
    return protocol


def report(name: str, *types: str) -> SidecarReport:
    return SidecarReport(name, f"app-{name}", types)


def member(name: str, *types: str, incarnation: int = 1) -> dict[str, SidecarMember]:
    return {name: SidecarMember(SidecarRecord(name, f"app-{name}", types), incarnation)}


def acknowledge(protocol: BarrierNamespace, stream_id: int, version: int, now_ms: int = 0) -> None:
    """A sidecar of 1.18 acknowledges a whole round."""
    for phase in (HostOperation.LOCK, HostOperation.UPDATE, HostOperation.UNLOCK):
        protocol.handle(MessageReceived(stream_id, SidecarReport("", operation=phase, version=version)), now_ms)


def write(protocol: BarrierNamespace, version: int, now_ms: int) -> None:
    """All orders of a version leave for stream 1."""
    for phase in Phase:
        protocol.handle(OrderWritten(1, phase, version), now_ms)


def batch_of(effects: list[Effect]) -> ProposeBatch:
    (batch,) = [each for each in effects if isinstance(each, ProposeBatch)]
    return batch


def names(effects: list[Effect]) -> str:
    """Join the names of the hosts in the batch that these effects propose."""
    return "".join(host.name for host in batch_of(effects).upserts)


# ---- misuse and odd messages


STARTED, OPENED = Started(Version(), {}), StreamOpened(1, report("a", "T1"))


@pytest.mark.parametrize(
    ("before", "event", "words"),
    [
        ((), OPENED, "StreamOpened before Started"),
        ((STARTED,), STARTED, "Started twice"),
        ((STARTED, OPENED), OPENED, "stream id 1 is used twice"),
        ((STARTED,), BatchFailed(1, retry=True), "batch 1 is not in flight"),
        ((STARTED, OPENED), BatchFailed(2, retry=True), "batch 2 is not in flight"),
        ((Started(Version(0, 3), {}),), TablesChanged(Version(0, 2), {}), "version 2 is below 3"),
    ],
)
def test_invalid_server_events_are_rejected(before: tuple[Event, ...], event: Event, words: str) -> None:
    protocol = BarrierNamespace(BarrierSettings())
    for each in before:
        protocol.handle(each, 0)
    with pytest.raises(ValueError, match=words):
        protocol.handle(event, 0)


def test_only_current_and_in_round_tables_are_available() -> None:
    protocol = started()
    protocol.handle(StreamOpened(1, report("client")), 0)
    for event in (BarrierTick(), TablesChanged(Version(0, 1), {})):
        protocol.handle(event, 0)
        with pytest.raises(KeyError, match="no table of version 7"):
            protocol.members_at(7)
    protocol.handle(TablesChanged(Version(0, 2), member("a", "T1")), 0)
    assert (protocol.members_at(1), protocol.members_at(2)) == ({}, member("a", "T1"))


def test_a_sidecar_that_has_not_acknowledged_its_push_has_the_whole_time_of_the_next_round() -> None:
    protocol = started()
    protocol.handle(StreamOpened(1, report("client")), 0)
    protocol.handle(TablesChanged(Version(0, 1), {}), 1000)
    assert protocol.next_deadline_ms() == 1000 + protocol.settings.round_timeout_ms


def test_a_report_needs_no_name_but_an_acknowledgement_needs_an_order() -> None:
    protocol = started()
    protocol.handle(StreamOpened(1, report("client")), 0)
    assert protocol.handle(MessageReceived(1, SidecarReport("", "app-client")), 0) == []
    early = MessageReceived(1, SidecarReport("", operation=HostOperation.LOCK, version=1))
    text = "acknowledgement of lock of version 1, but the newest order sent is unlock of version 0"
    assert protocol.handle(early, 0) == [CloseSidecar(1, "INVALID_ARGUMENT", text)]
    assert protocol.handle(early, 0) == [], "that stream has ended"


def test_protocol_counters() -> None:
    protocol = started()
    protocol.handle(StreamOpened(1, report("a", "T1")), 0)
    protocol.handle(StreamOpened(2, report("client")), 0)
    assert (protocol.stream_count, protocol.actor_stream_count, protocol.waiting_count) == (2, 1, 0)
    protocol.handle(BatchCommitted(1, Version(0, 1), member("a", "T1")), 0)
    assert protocol.waiting_count == 2
    assert protocol.status().waiting_for == ("a", "client")
    protocol.handle(StreamClosed(1), 0)
    assert (protocol.stream_count, protocol.actor_stream_count, protocol.waiting_count) == (1, 0, 1)


def test_an_order_that_was_written_in_another_version_is_not_acknowledged_by_a_heartbeat() -> None:
    """A heartbeat acknowledges what had left the process, and only that."""
    protocol = started()
    protocol.handle(StreamOpened(1, HEARTBEAT), 0)
    protocol.handle(BatchCommitted(1, Version(0, 1), member("old", "T1")), 0)
    assert protocol.waiting_count == 1
    protocol.handle(OrderWritten(1, Phase.LOCK, 7), 1)
    protocol.handle(MessageReceived(1, HEARTBEAT), 2)
    assert protocol.waiting_count == 1
    protocol.handle(OrderWritten(1, Phase.LOCK, 1), 3)
    assert protocol.handle(MessageReceived(1, HEARTBEAT), 4) == [SendOrder(1, Phase.UPDATE, 1)]


def test_a_stream_that_changes_its_name_while_a_round_runs_is_not_admitted_after_it() -> None:
    protocol = started()
    protocol.handle(StreamOpened(1, report("client")), 0)
    protocol.handle(TablesChanged(Version(0, 1), {}), 0)
    protocol.handle(StreamOpened(2, report("a", "T1")), 0)
    effects = protocol.handle(MessageReceived(2, report("b", "T2")), 1)
    assert [each.stream_id for each in effects if isinstance(each, CloseSidecar)] == [2]
    acknowledge(protocol, 1, 1)
    assert protocol.status().phase is None
    assert protocol.stream_count == 1


# ---- tables that sidecars of 1.16 get once more, since they may have forgotten them


OLD = member("old", "T1")
BOTH = OLD | member("new", "T1", incarnation=2)


def with_old_sidecar(
    settings: BarrierSettings, now_ms: int = 0, members: dict[str, SidecarMember] = OLD
) -> BarrierNamespace:
    """Host old is a member at version 3, and opens stream 1."""
    protocol = BarrierNamespace(settings)
    protocol.handle(Started(Version(0, 3), members), 0)
    protocol.handle(StreamOpened(1, HEARTBEAT), now_ms)
    return protocol


def test_a_round_postpones_the_repeated_push() -> None:
    """The old sidecar counts from its last lock on: a push before it forgets its tables would only be another lock."""
    protocol = with_old_sidecar(BarrierSettings(repeat_push_ms=20_000), 100)
    write(protocol, 3, 100)
    protocol.handle(MessageReceived(1, HEARTBEAT), 1_000)
    protocol.handle(TablesChanged(Version(0, 4), OLD), 10_000)
    for at_ms, phase in enumerate(Phase, start=10_001):
        protocol.handle(OrderWritten(1, phase, 4), at_ms)
        protocol.handle(MessageReceived(1, HEARTBEAT), at_ms)
    assert protocol.handle(BarrierTick(), 29_999) == []
    assert protocol.handle(BarrierTick(), 30_000) == [SendOrder(1, phase, 4) for phase in Phase]


def test_a_repeated_push_waits_for_orders_in_flight_and_ends_with_the_stream() -> None:
    protocol = with_old_sidecar(BarrierSettings(repeat_push_ms=20_000, round_timeout_ms=60_000))
    assert protocol.handle(BarrierTick(), 20_000) == [], "its first push is not acknowledged yet"
    assert protocol.next_deadline_ms() == 40_000, "and it is not looked at again and again"
    write(protocol, 3, 20_001)
    protocol.handle(MessageReceived(1, HEARTBEAT), 20_002)
    assert protocol.handle(BarrierTick(), 40_000) == [SendOrder(1, phase, 3) for phase in Phase]
    protocol.handle(StreamClosed(1), 40_001)
    assert protocol.handle(BarrierTick(), 90_000) == []
    protocol.handle(StreamOpened(2, SidecarReport("client", operation=HostOperation.UNKNOWN)), 90_000)
    protocol.handle(StreamClosed(2), 90_000)
    assert protocol.next_deadline_ms() is None


def test_tables_are_not_repeated_in_the_middle_of_a_round() -> None:
    """Also not to a sidecar that has acknowledged all that was sent to it so far, while others are awaited."""
    protocol = with_old_sidecar(BarrierSettings(repeat_push_ms=2_000, round_timeout_ms=60_000), members=BOTH)
    protocol.handle(StreamOpened(2, report("new", "T1")), 0)
    protocol.handle(TablesChanged(Version(0, 4), BOTH), 10)
    write(protocol, 3, 20)
    write(protocol, 4, 20)
    protocol.handle(MessageReceived(1, HEARTBEAT), 30)
    assert protocol.handle(BarrierTick(), 2_010) == [], "the other one has not locked yet"
    assert protocol.next_deadline_ms() == 4_010


def test_tables_are_not_repeated_just_before_a_round() -> None:
    """Three hosts come: one commits, one is in flight, one waits."""
    protocol = with_old_sidecar(BarrierSettings(batch_items_max=1, repeat_push_ms=20_000), 100)
    write(protocol, 3, 100)
    protocol.handle(MessageReceived(1, HEARTBEAT), 110)
    first = batch_of(come_together(protocol, "bcd", 120, 2))
    two = member("old", "T1") | member(first.upserts[0].name, "T1", incarnation=2)
    assert batch_of(protocol.handle(BatchCommitted(first.batch_id, Version(0, 4), two), 340))
    assert protocol.handle(BarrierTick(), 20_100) == [], "the round that is due follows the batch that is in flight"


def test_a_sidecar_that_acknowledges_by_operation_needs_no_repetition() -> None:
    """The leader repeats no order to a sidecar that has named its last operation, in its first report or later."""
    protocol = started(BarrierSettings(repeat_push_ms=20_000))
    new, silent = report("new"), SidecarReport("silent", "app", (), operation=HostOperation.UNKNOWN)
    last = SidecarReport("", operation=HostOperation.UNLOCK, version=0)
    protocol.handle(StreamOpened(1, new), 0)
    protocol.handle(MessageReceived(1, last), 10)
    assert protocol.next_deadline_ms() is None
    protocol.handle(StreamOpened(2, silent), 20)
    protocol.handle(MessageReceived(2, last), 30)
    assert protocol.next_deadline_ms() == 20_020
    assert protocol.handle(BarrierTick(), 20_020) == []
    assert protocol.next_deadline_ms() is None


# ---- batches


def come_together(protocol: BarrierNamespace, hosts: str, now_ms: int, first_stream: int = 1) -> list[Effect]:
    """Return the effects when these hosts come while nothing else goes on, and the batch of the first one fails.

    The first one then comes last.
    """
    first, *_ = [
        protocol.handle(StreamOpened(stream_id, report(name, "T1")), now_ms)
        for stream_id, name in enumerate(hosts, start=first_stream)
    ]
    protocol.handle(BatchFailed(batch_of(first).batch_id, retry=True), now_ms)
    return protocol.handle(BarrierTick(), now_ms + protocol.settings.retry_ms)


def test_hosts_count_towards_the_bytes_of_a_batch() -> None:
    two = 2 * encoded_bytes(SidecarRecord("a", "app-a", ("T1",)))
    for bytes_max, fit in ((two, "ba"), (two - 1, "b")):
        protocol = started(BarrierSettings(batch_bytes_max=bytes_max))
        assert names(come_together(protocol, "ab", 0)) == fit


def test_a_sidecar_without_actor_types_takes_no_room_in_a_batch() -> None:
    protocol = started(BarrierSettings(batch_bytes_max=2 * encoded_bytes(SidecarRecord("a", "app-a", ("T1",)))))
    for event in (OPENED, StreamOpened(2, report("client")), StreamOpened(3, report("b", "T1"))):
        protocol.handle(event, 0)
    protocol.handle(BatchFailed(1, retry=True), 0)
    assert names(protocol.handle(BarrierTick(), protocol.settings.retry_ms)) == "ba"


def test_changes_that_wait_for_a_batch_or_a_round_need_no_tick() -> None:
    protocol = started(BarrierSettings(collect_ms_max=1000))
    protocol.handle(OPENED, 0)
    protocol.handle(StreamOpened(2, report("b", "T1")), 0)
    assert protocol.next_deadline_ms() is None
    protocol.handle(BatchCommitted(1, Version(0, 1), member("a", "T1")), 0)
    assert protocol.next_deadline_ms() == protocol.settings.round_timeout_ms


def test_after_two_quick_changes_the_next_batch_waits_for_half_as_long_as_the_last_round_took() -> None:
    protocol = started(BarrierSettings(collect_ms_max=5000))
    protocol.handle(OPENED, 0)
    protocol.handle(BatchCommitted(1, Version(0, 1), member("a", "T1")), 0)
    acknowledge(protocol, 1, 1, 600)
    protocol.handle(StreamOpened(2, report("client")), 1000)
    assert protocol.handle(MessageReceived(1, report("a", "T2")), 1000) == []
    assert protocol.next_deadline_ms() == 1300


def test_the_coalescing_window_restarts_after_a_round() -> None:
    protocol = started(BarrierSettings(collect_ms_max=400))
    for event in (OPENED, BatchCommitted(1, Version(0, 1), member("a", "T1")), StreamOpened(2, report("b", "T1"))):
        protocol.handle(event, 0)
    acknowledge(protocol, 1, 1, 600)
    assert protocol.next_deadline_ms() == 900
    for stream_id, name in enumerate("cd", start=3):
        protocol.handle(StreamOpened(stream_id, report(name, "T1")), 800)
    assert protocol.next_deadline_ms() == 600 + 400


def test_a_batch_that_may_be_retried_waits_but_a_sidecar_that_gives_up_its_types_does_not() -> None:
    protocol = started()
    batch = batch_of(come_together(protocol, "ab", 0))
    assert protocol.handle(BatchFailed(batch.batch_id, retry=True), 200) == []
    assert protocol.handle(MessageReceived(1, report("a")), 200) == [SendOrder(1, phase, 0) for phase in Phase]


def test_a_sidecar_whose_batch_changes_no_table_gets_the_current_one_without_a_round() -> None:
    protocol = started()
    assert step_of(batch_of(protocol.handle(OPENED, 0))) == ("ProposeBatch", {"joins": ["a"], "leaves": []})
    effects = protocol.handle(BatchCommitted(1, Version(), member("a", "T1")), 0)
    assert effects == [SendOrder(1, phase, 0) for phase in Phase]


@pytest.mark.parametrize(("gone", "pauses"), [((1,), True), ((1, 2), False)])
def test_a_batch_without_effect_is_repeated_after_a_pause_if_a_host_needs_it(
    gone: tuple[int, ...], pauses: bool
) -> None:
    protocol = started()
    batch, now_ms = batch_of(come_together(protocol, "ab", 0)), protocol.settings.retry_ms
    for stream_id in gone:
        protocol.handle(StreamClosed(stream_id), now_ms)
    assert protocol.handle(BatchCommitted(batch.batch_id, Version(), {}), now_ms) == []
    assert protocol.next_deadline_ms() == (now_ms + protocol.settings.retry_ms if pauses else None)


def test_a_rejected_batch_is_halved_until_one_commits_and_does_not_delay_the_round_for_that_one() -> None:
    protocol = started(BarrierSettings(batch_items_max=2))
    assert names(come_together(protocol, "abcde", 0)) == "bc"
    assert names(protocol.handle(BatchFailed(2, retry=False), 1000)) == "d"
    assert names(protocol.handle(BatchCommitted(3, Version(0, 1), member("d", "T1")), 1000)) == "ea"
    assert protocol.handle(BatchFailed(4, retry=False), 1000) == [SendOrder(4, Phase.LOCK, 1)]


def test_removals_count_towards_the_bytes_of_a_batch() -> None:
    hosts = [SidecarRecord("n" * 20 + str(number), "app", ("T",)) for number in range(1, 4)]
    present = {host.name: SidecarMember(host, at) for at, host in enumerate(hosts, start=1)}
    protocol = BarrierNamespace(BarrierSettings(batch_bytes_max=2 * encoded_bytes(Removal(hosts[0].name, 1))))
    protocol.handle(Started(Version(0, 3), present), 0)
    for stream_id, host in enumerate(present, start=1):
        protocol.handle(StreamOpened(stream_id, SidecarReport(host, "app", ("T",))), 0)
    for stream_id in range(1, 4):
        acknowledge(protocol, stream_id, 3, 100)
    blocker = batch_of(protocol.handle(StreamOpened(9, report("z", "T")), 100))
    for stream_id in range(1, 4):
        protocol.handle(StreamClosed(stream_id), 100)
    batch = batch_of(protocol.handle(BatchFailed(blocker.batch_id, retry=False), 100))
    assert len(batch.removals) == 2
