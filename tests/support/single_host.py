"""A real host on virtual time, with the test acting as the leader."""

import asyncio
from collections.abc import Coroutine
from random import Random
from typing import Any, Unpack

from callboard.core.hosts.connection import ConnectionEffect, Dial
from callboard.core.hosts.host_events import (
    Connected,
    HostEvent,
    MessageToLeader,
    ReplyReceived,
    SendRenewal,
    TableReceived,
    WelcomeReceived,
)
from callboard.core.hosts.messages import HeldSpan, Renewal, RenewalReply, Tick, Welcome
from callboard.core.hosts.tables import diff
from callboard.core.state.slot_records import HandoffSettings, HostRecord, SlotTable
from callboard.core.state.table_view import HostEntry, make_view
from callboard.core.state.versions import Policy
from callboard.host import Actor, CallOptions, CallSettings, Host, HostSettings, MemoryStore, StateStore
from callboard.host.common.limits import RuntimeLimits
from callboard.placement.driver import HostRunner
from callboard.system import System
from callboard.testing.network import Network
from callboard.testing.virtual_time import get_virtual_loop, settle
from tests.support.leaks import at_end

NAMESPACE = "default"
ME, OTHER = 1, 2
SLOT_BITS = 4
SETTINGS = HandoffSettings(lease_ms=1000, drain_ms=200, margin_ms=100, tick_ms=50, failure_timeout_ms=1500)


class SingleHostRunner(HostRunner):
    """A runner that hands renewals to the test instead of dialing a replica."""

    host: SingleHost

    def _apply_effect(self, effect: ConnectionEffect) -> None:
        if not isinstance(effect, Dial):
            super()._apply_effect(effect)

    def _send(self, effect: MessageToLeader) -> None:
        if isinstance(effect, SendRenewal):
            self.host.renewals.append(effect.renewal)
            self.host._renewed_ms = self.host.clock.now_ms()
            if self.host.replies:
                self.host.renew()


class SingleHost(Host):
    """A host whose leader is played by the test.

    While `replies` is set, renewals are acknowledged immediately. Tables also list a second host, which does not run.
    """

    def __init__(
        self, *actors: type[Actor], store: StateStore | None = None, limits: RuntimeLimits | None = None, fence: int = 0
    ) -> None:
        self.clock = get_virtual_loop("SingleHost")
        system = System(Network(Random(1)).transport("me"), self.clock, Random(1), read_memory=tuple)
        super().__init__(
            listen="me:1",
            cluster="leader:1",
            actors=actors,
            name="me",
            store=store or MemoryStore(),
            settings=HostSettings(calls=CallSettings(timeout_ms=5000), limits=limits or RuntimeLimits()),
            system=system,
        )
        at_end(self.kill)
        self.replies = True
        self.version, self.fence = 0, fence
        self.renewals: list[Renewal] = []
        self._renewed_ms = 0
        """When the newest renewal was sent."""
        self.leased_ms = 0
        """The time from which the lease counts."""
        self.calls: list[asyncio.Task[Any]] = []
        record = HostRecord("me", "me:1", tuple(sorted(self._kinds)), "p")
        self._membership._runner = runner = SingleHostRunner(
            cluster=self._cluster,
            namespace=NAMESPACE,
            policy=Policy.EXCLUSIVE,
            record=record,
            apply_effect=self._apply_effect,
            system=system,
        )
        runner.host = self
        self.dispatch(Tick())
        self.dispatch(Connected(1))
        self.dispatch(WelcomeReceived(1, Welcome(ME, 1, Policy.EXCLUSIVE, SLOT_BITS, SETTINGS)))

    # -- the leader's messages

    def dispatch(self, event: HostEvent) -> None:
        """Pass an event to the protocol, and apply the effects."""
        self._membership.runner.handle(event)

    def give(self, *, granted: bool = True) -> None:
        """Make this host the owner of every slot, and grant them."""
        self._install(ME)
        if granted:
            self.grant()

    def take_away(self) -> None:
        """Make another host the owner of every slot."""
        self._install(OTHER)

    def grant(self) -> None:
        """Grant every slot with a new fencing token, as if the earlier owners had released them."""
        self.fence += 1
        grants = tuple(HeldSpan(kind, 0, 1 << SLOT_BITS, self.version, self.fence) for kind in self._kinds)
        self.renew(grants)

    def renew(self, grants: tuple[HeldSpan, ...] = ()) -> None:
        """Acknowledge the newest renewal."""
        self.leased_ms = self._renewed_ms
        reply = RenewalReply(self.renewals[-1].number, ME, 1, self.version, True, grants, leaves=False)
        self.dispatch(ReplyReceived(1, reply))

    def _install(self, owner: int) -> None:
        self.version += 1
        hosts = {number: HostEntry(number, f"host-{number}", f"host-{number}:1") for number in (ME, OTHER)}
        table = SlotTable((owner,) * (1 << SLOT_BITS), (self.version,) * (1 << SLOT_BITS))
        view = make_view(self.version, SLOT_BITS, hosts, dict.fromkeys(self._kinds, table))
        self.dispatch(TableReceived(1, diff(self._membership.view, view)))

    def holds(self) -> bool:
        """Return whether the host still holds any grant."""
        return self._membership.runner.protocol._held_grants.any_live()

    # -- calls

    def actor[A: Actor](self, actor_class: type[A], actor_id: str = "a", **options: Unpack[CallOptions]) -> A:
        """Return a proxy for an actor."""
        return self.client.actor(actor_class, actor_id, **options)

    async def begin[Result](self, call: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Start a call, and run the event loop until it is idle."""
        task = asyncio.ensure_future(call)
        self.calls.append(task)
        await settle()
        return task


def assert_failed_with(task: asyncio.Task[Any], error: type[BaseException], text: str = "") -> None:
    """Fail unless the task is done with this error."""
    assert task.done(), f"the task is still running; expected {error.__name__}"
    found = task.exception()
    assert isinstance(found, error), f"the task ended with {found!r}; expected {error.__name__}"
    assert text in str(found), str(found)
