"""Extends the leak check to locks, and to collections whose length is their bound."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partialmethod
from typing import Any

import pytest

from callboard.consensus.etcd_engine.proposer import EtcdProposer
from callboard.consensus.pysyncobj_engine.core import Core
from callboard.host.client.stream import CallStream
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.calls.early_calls import EarlyCalls
from callboard.host.runtime.reminders.delivery import ReminderDelivery
from callboard.host.serving.stream import ServerCallStream
from callboard.server.host_service import HostService
from callboard.server.hosts.relay import Relay
from callboard.server.proposer import Proposer
from tests.support.leaks import track_permits

IN_USE: dict[type[Any], Callable[[Any], object]] = {
    asyncio.Lock: lambda each: each.locked(),
    Activation: lambda each: each.mailbox.waiting or each.turns.interleaved,
    CallStream: lambda each: each._waiting,
    Core: lambda each: each._queue or each._pending or each._linearizable_reads.waiting_count,
    EarlyCalls: lambda each: each._waiting,
    EtcdProposer: lambda each: each._queue,
    HostService: lambda each: each._host_streams or each.table_streams._watched,
    Proposer: lambda each: each._unanswered,
    Relay: lambda each: each._links,
    ReminderDelivery: lambda each: each._at_store or any(each.count_running()),
    ServerCallStream: lambda each: each._running or each._argument_bytes,
}
"""For each class, what must be empty when no call or stream is open."""


@contextmanager
def track_resources() -> Iterator[Callable[[], list[str]]]:
    """Yield a function that lists the permits, locks and queue entries taken in the block and still held."""
    created: list[tuple[type[Any], object]] = []

    def record(instance: object, owner: type[Any], init: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        init(instance, *args, **kwargs)
        created.append((owner, instance))

    with track_permits() as list_permits, pytest.MonkeyPatch.context() as patched:
        for owner in IN_USE:
            patched.setattr(owner, "__init__", partialmethod(record, owner, owner.__init__))
        yield lambda: list_permits() + [f"{owner.__name__} in use" for owner, each in created if IN_USE[owner](each)]
