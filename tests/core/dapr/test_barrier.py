"""Tests barrier protocol cases that transcripts omit: server misuse, late or unusual messages, and batching."""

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
"""The heartbeat of a Dapr 1.16 sidecar. It implicitly acknowledges every order written before it arrives."""


def start_protocol(settings: BarrierSettings | None = None) -> BarrierNamespace:
    protocol = BarrierNamespace(settings or BarrierSettings())
    assert protocol.handle(Started(Version(), {}), 0) == []
    return protocol


def make_report(name: str, *types: str) -> SidecarReport:
    return SidecarReport(name, f"app-{name}", types)


def make_member(name: str, *types: str, incarnation: int = 1) -> dict[str, SidecarMember]:
    return {name: SidecarMember(SidecarRecord(name, f"app-{name}", types), incarnation)}


def acknowledge(protocol: BarrierNamespace, stream_id: int, version: int, now_ms: int = 0) -> None:
    """Acknowledge all three phases of a round, as a Dapr 1.18 sidecar does."""
    for phase in (HostOperation.LOCK, HostOperation.UPDATE, HostOperation.UNLOCK):
        protocol.handle(MessageReceived(stream_id, SidecarReport("", operation=phase, version=version)), now_ms)


def mark_written(protocol: BarrierNamespace, version: int, now_ms: int) -> None:
    """Report that all orders of `version` were written to stream 1."""
    for phase in Phase:
        protocol.handle(OrderWritten(1, phase, version), now_ms)


def get_batch(effects: list[Effect]) -> ProposeBatch:
    (batch,) = [each for each in effects if isinstance(each, ProposeBatch)]
    return batch


def join_host_names(effects: list[Effect]) -> str:
    """Join the names of the hosts in the batch that these effects propose."""
    return "".join(host.name for host in get_batch(effects).upserts)


# ---- misuse and unusual messages


STARTED, OPENED = Started(Version(), {}), StreamOpened(1, make_report("a", "T1"))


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


def test_only_newest_table_and_table_being_disseminated_are_kept() -> None:
    protocol = start_protocol()
    protocol.handle(StreamOpened(1, make_report("client")), 0)
    for event in (BarrierTick(), TablesChanged(Version(0, 1), {})):
        protocol.handle(event, 0)
        with pytest.raises(KeyError, match="no table of version 7"):
            protocol.members_at(7)
    protocol.handle(TablesChanged(Version(0, 2), make_member("a", "T1")), 0)
    assert (protocol.members_at(1), protocol.members_at(2)) == ({}, make_member("a", "T1"))


def test_unacknowledged_push_gets_full_round_timeout() -> None:
    protocol = start_protocol()
    protocol.handle(StreamOpened(1, make_report("client")), 0)
    protocol.handle(TablesChanged(Version(0, 1), {}), 1000)
    assert protocol.next_deadline_ms() == 1000 + protocol.settings.round_timeout_ms


def test_acknowledgement_of_unsent_order_closes_stream() -> None:
    protocol = start_protocol()
    protocol.handle(StreamOpened(1, make_report("client")), 0)
    assert protocol.handle(MessageReceived(1, SidecarReport("", "app-client")), 0) == []
    early = MessageReceived(1, SidecarReport("", operation=HostOperation.LOCK, version=1))
    text = "acknowledgement of lock of version 1, but the newest order sent is unlock of version 0"
    assert protocol.handle(early, 0) == [CloseSidecar(1, "INVALID_ARGUMENT", text)]
    assert protocol.handle(early, 0) == [], "a message on a closed stream had an effect"


def test_open_and_awaited_sidecar_streams_are_counted() -> None:
    protocol = start_protocol()
    protocol.handle(StreamOpened(1, make_report("a", "T1")), 0)
    protocol.handle(StreamOpened(2, make_report("client")), 0)
    assert (protocol.stream_count, protocol.actor_stream_count, protocol.waiting_count) == (2, 1, 0)
    protocol.handle(BatchCommitted(1, Version(0, 1), make_member("a", "T1")), 0)
    assert protocol.waiting_count == 2
    assert protocol.status().waiting_for == ("a", "client")
    protocol.handle(StreamClosed(1), 0)
    assert (protocol.stream_count, protocol.actor_stream_count, protocol.waiting_count) == (1, 0, 1)


def test_heartbeat_counts_as_acknowledgement_only_after_order_is_sent() -> None:
    # A written order of another version does not count as the order that the round is waiting for.
    protocol = start_protocol()
    protocol.handle(StreamOpened(1, HEARTBEAT), 0)
    protocol.handle(BatchCommitted(1, Version(0, 1), make_member("old", "T1")), 0)
    assert protocol.waiting_count == 1
    protocol.handle(OrderWritten(1, Phase.LOCK, 7), 1)
    protocol.handle(MessageReceived(1, HEARTBEAT), 2)
    assert protocol.waiting_count == 1
    protocol.handle(OrderWritten(1, Phase.LOCK, 1), 3)
    assert protocol.handle(MessageReceived(1, HEARTBEAT), 4) == [SendOrder(1, Phase.UPDATE, 1)]


def test_stream_renamed_during_round_is_not_admitted() -> None:
    protocol = start_protocol()
    protocol.handle(StreamOpened(1, make_report("client")), 0)
    protocol.handle(TablesChanged(Version(0, 1), {}), 0)
    protocol.handle(StreamOpened(2, make_report("a", "T1")), 0)
    effects = protocol.handle(MessageReceived(2, make_report("b", "T2")), 1)
    assert [each.stream_id for each in effects if isinstance(each, CloseSidecar)] == [2]
    acknowledge(protocol, 1, 1)
    assert protocol.status().phase is None
    assert protocol.stream_count == 1


# ---- repeated pushes to Dapr 1.16 sidecars, which may have discarded their tables


OLD = make_member("old", "T1")
BOTH = OLD | make_member("new", "T1", incarnation=2)


def start_with_old_sidecar(
    settings: BarrierSettings, now_ms: int = 0, members: dict[str, SidecarMember] = OLD
) -> BarrierNamespace:
    """Start the protocol at version 3, and connect the Dapr 1.16 sidecar "old" on stream 1."""
    protocol = BarrierNamespace(settings)
    protocol.handle(Started(Version(0, 3), members), 0)
    protocol.handle(StreamOpened(1, HEARTBEAT), now_ms)
    return protocol


def test_dissemination_round_postpones_resending_tables_to_old_sidecar() -> None:
    # An old sidecar discards its tables a fixed time after its last lock order, so an earlier push is useless.
    protocol = start_with_old_sidecar(BarrierSettings(repeat_push_ms=20_000), 100)
    mark_written(protocol, 3, 100)
    protocol.handle(MessageReceived(1, HEARTBEAT), 1_000)
    protocol.handle(TablesChanged(Version(0, 4), OLD), 10_000)
    for at_ms, phase in enumerate(Phase, start=10_001):
        protocol.handle(OrderWritten(1, phase, 4), at_ms)
        protocol.handle(MessageReceived(1, HEARTBEAT), at_ms)
    assert protocol.handle(BarrierTick(), 29_999) == []
    assert protocol.handle(BarrierTick(), 30_000) == [SendOrder(1, phase, 4) for phase in Phase]


def test_resending_tables_waits_for_orders_in_flight() -> None:
    protocol = start_with_old_sidecar(BarrierSettings(repeat_push_ms=20_000, round_timeout_ms=60_000))
    assert protocol.handle(BarrierTick(), 20_000) == [], "the push was repeated before it was acknowledged"
    assert protocol.next_deadline_ms() == 40_000, "the repetition was not postponed by a full interval"
    mark_written(protocol, 3, 20_001)
    protocol.handle(MessageReceived(1, HEARTBEAT), 20_002)
    assert protocol.handle(BarrierTick(), 40_000) == [SendOrder(1, phase, 3) for phase in Phase]
    protocol.handle(StreamClosed(1), 40_001)
    assert protocol.handle(BarrierTick(), 90_000) == []
    protocol.handle(StreamOpened(2, SidecarReport("client", operation=HostOperation.UNKNOWN)), 90_000)
    protocol.handle(StreamClosed(2), 90_000)
    assert protocol.next_deadline_ms() is None


def test_tables_are_not_resent_during_a_dissemination_round() -> None:
    # Stream 1 has acknowledged every order, but the round still waits for stream 2.
    protocol = start_with_old_sidecar(BarrierSettings(repeat_push_ms=2_000, round_timeout_ms=60_000), members=BOTH)
    protocol.handle(StreamOpened(2, make_report("new", "T1")), 0)
    protocol.handle(TablesChanged(Version(0, 4), BOTH), 10)
    mark_written(protocol, 3, 20)
    mark_written(protocol, 4, 20)
    protocol.handle(MessageReceived(1, HEARTBEAT), 30)
    assert protocol.handle(BarrierTick(), 2_010) == [], (
        "tables were repeated while stream 2 had not acknowledged the lock"
    )
    assert protocol.next_deadline_ms() == 4_010


def test_tables_are_not_resent_just_before_a_dissemination_round() -> None:
    # Three hosts join: the first is committed, the second is in flight and the third is queued.
    protocol = start_with_old_sidecar(BarrierSettings(batch_items_max=1, repeat_push_ms=20_000), 100)
    mark_written(protocol, 3, 100)
    protocol.handle(MessageReceived(1, HEARTBEAT), 110)
    first = get_batch(join_together(protocol, "bcd", 120, 2))
    two = make_member("old", "T1") | make_member(first.upserts[0].name, "T1", incarnation=2)
    assert get_batch(protocol.handle(BatchCommitted(first.batch_id, Version(0, 4), two), 340))
    assert protocol.handle(BarrierTick(), 20_100) == [], (
        "tables were repeated although a round follows the batch in flight"
    )


def test_tables_are_not_resent_to_modern_sidecars() -> None:
    # A sidecar counts as modern once any of its messages has set the `operation` field.
    protocol = start_protocol(BarrierSettings(repeat_push_ms=20_000))
    new, silent = make_report("new"), SidecarReport("silent", "app", (), operation=HostOperation.UNKNOWN)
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


def join_together(protocol: BarrierNamespace, hosts: str, now_ms: int, first_stream: int = 1) -> list[Effect]:
    """Get `hosts` into one batch by failing the first host's proposal, and return the effects of the retry.

    The first host moves to the end of the queue.
    """
    first, *_ = [
        protocol.handle(StreamOpened(stream_id, make_report(name, "T1")), now_ms)
        for stream_id, name in enumerate(hosts, start=first_stream)
    ]
    protocol.handle(BatchFailed(get_batch(first).batch_id, retry=True), now_ms)
    return protocol.handle(BarrierTick(), now_ms + protocol.settings.retry_ms)


def test_batch_of_joins_stays_within_its_size_limit() -> None:
    two = 2 * encoded_bytes(SidecarRecord("a", "app-a", ("T1",)))
    for bytes_max, fit in ((two, "ba"), (two - 1, "b")):
        protocol = start_protocol(BarrierSettings(batch_bytes_max=bytes_max))
        assert join_host_names(join_together(protocol, "ab", 0)) == fit


def test_sidecar_without_types_uses_no_batch_space() -> None:
    protocol = start_protocol(BarrierSettings(batch_bytes_max=2 * encoded_bytes(SidecarRecord("a", "app-a", ("T1",)))))
    for event in (OPENED, StreamOpened(2, make_report("client")), StreamOpened(3, make_report("b", "T1"))):
        protocol.handle(event, 0)
    protocol.handle(BatchFailed(1, retry=True), 0)
    assert join_host_names(protocol.handle(BarrierTick(), protocol.settings.retry_ms)) == "ba"


def test_queued_changes_set_no_timer() -> None:
    protocol = start_protocol(BarrierSettings(collect_ms_max=1000))
    protocol.handle(OPENED, 0)
    protocol.handle(StreamOpened(2, make_report("b", "T1")), 0)
    assert protocol.next_deadline_ms() is None
    protocol.handle(BatchCommitted(1, Version(0, 1), make_member("a", "T1")), 0)
    assert protocol.next_deadline_ms() == protocol.settings.round_timeout_ms


def test_changes_are_coalesced_for_half_the_duration_of_last_round() -> None:
    protocol = start_protocol(BarrierSettings(collect_ms_max=5000))
    protocol.handle(OPENED, 0)
    protocol.handle(BatchCommitted(1, Version(0, 1), make_member("a", "T1")), 0)
    acknowledge(protocol, 1, 1, 600)
    protocol.handle(StreamOpened(2, make_report("client")), 1000)
    assert protocol.handle(MessageReceived(1, make_report("a", "T2")), 1000) == []
    assert protocol.next_deadline_ms() == 1300


def test_the_coalescing_window_restarts_after_a_round() -> None:
    protocol = start_protocol(BarrierSettings(collect_ms_max=400))
    for event in (
        OPENED,
        BatchCommitted(1, Version(0, 1), make_member("a", "T1")),
        StreamOpened(2, make_report("b", "T1")),
    ):
        protocol.handle(event, 0)
    acknowledge(protocol, 1, 1, 600)
    assert protocol.next_deadline_ms() == 900
    for stream_id, name in enumerate("cd", start=3):
        protocol.handle(StreamOpened(stream_id, make_report(name, "T1")), 800)
    assert protocol.next_deadline_ms() == 600 + 400


def test_sidecar_that_drops_its_types_skips_retry_delay() -> None:
    protocol = start_protocol()
    batch = get_batch(join_together(protocol, "ab", 0))
    assert protocol.handle(BatchFailed(batch.batch_id, retry=True), 200) == []
    assert protocol.handle(MessageReceived(1, make_report("a")), 200) == [SendOrder(1, phase, 0) for phase in Phase]


def test_batch_without_table_change_needs_no_round() -> None:
    protocol = start_protocol()
    assert step_of(get_batch(protocol.handle(OPENED, 0))) == ("ProposeBatch", {"joins": ["a"], "leaves": []})
    effects = protocol.handle(BatchCommitted(1, Version(), make_member("a", "T1")), 0)
    assert effects == [SendOrder(1, phase, 0) for phase in Phase]


@pytest.mark.parametrize(("gone", "pauses"), [((1,), True), ((1, 2), False)])
def test_batch_that_changed_nothing_is_retried_if_joins_remain(gone: tuple[int, ...], pauses: bool) -> None:
    protocol = start_protocol()
    batch, now_ms = get_batch(join_together(protocol, "ab", 0)), protocol.settings.retry_ms
    for stream_id in gone:
        protocol.handle(StreamClosed(stream_id), now_ms)
    assert protocol.handle(BatchCommitted(batch.batch_id, Version(), {}), now_ms) == []
    assert protocol.next_deadline_ms() == (now_ms + protocol.settings.retry_ms if pauses else None)


def test_rejected_batch_is_halved_until_it_commits() -> None:
    protocol = start_protocol(BarrierSettings(batch_items_max=2))
    assert join_host_names(join_together(protocol, "abcde", 0)) == "bc"
    assert join_host_names(protocol.handle(BatchFailed(2, retry=False), 1000)) == "d"
    assert join_host_names(protocol.handle(BatchCommitted(3, Version(0, 1), make_member("d", "T1")), 1000)) == "ea"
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
    blocker = get_batch(protocol.handle(StreamOpened(9, make_report("z", "T")), 100))
    for stream_id in range(1, 4):
        protocol.handle(StreamClosed(stream_id), 100)
    batch = get_batch(protocol.handle(BatchFailed(blocker.batch_id, retry=False), 100))
    assert len(batch.removals) == 2
