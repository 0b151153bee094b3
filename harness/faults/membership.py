"""The membership workload: joins, leaves, removals and linearizable member lists, sent to every replica.

Its clients dial replicas directly, so they reach both sides of every partition. They speak the hosts' protocol in a
namespace of their own. They never renew, so the leader evicts each member that does not leave in time.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, closing
from random import Random
from typing import Any

from attrs import Factory, define

from callboard.core.state.slot_records import Cause
from callboard.core.state.versions import Policy
from callboard.placement.driver import HOST_STREAM
from callboard.protos.convert import PROTOCOL_VERSION
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.transport import Code, StatusError, StreamCall, Transport
from harness.checkers.history import Outcome, Recorder
from harness.checkers.membership import MEMBERS, NOT_SENT
from harness.cluster.processes import ADMIN, HOST, open_channel
from harness.faults.callers import Caller, NotExecutedError
from harness.faults.schedules import CALL_TIMEOUT_MS

PAUSE_S = (0.2, 0.7)
ABANDONED_SHARE = 0.2
"""Fraction of members that never leave and are not removed, so the leader must evict them."""
EVICTIONS = frozenset({Cause.SILENT, Cause.OVERDUE})


@define(eq=False)
class MembershipWorkload:
    """Records its requests for `check_membership` and `check_minority`, on a real or a simulated network.

    Attributes:
        addresses: The address of each replica, by name.
        policy: The policy of the workload's namespace.
        failure_timeout_ms: The shortest silence after which the leader may evict a member.
        transport: Replaces gRPC in simulations.
    """

    recorder: Recorder
    random: Random
    addresses: Mapping[str, str]
    policy: Policy
    failure_timeout_ms: int
    transport: Transport | None = None
    _names: itertools.count[int] = Factory(lambda: itertools.count(1))
    _joined: dict[str, int] = Factory(dict)
    """Incarnations of the members that are due to leave or be removed."""
    _evicted: set[str] = Factory(set)

    async def run(self, is_wanted: Callable[[], bool], is_in_minority: Callable[[str], bool]) -> None:
        """Run a reader and a writer for each replica, and three more clients while it is in a minority.

        The regular clients may be waiting for older requests just when a partitioned leader still believes it leads.
        """

        async def repeat(send: Callable[[Caller, str], Awaitable[None]], replica: str, *, always: bool) -> None:
            caller = Caller(self.recorder)
            while is_wanted():
                if always or is_in_minority(replica):
                    await send(caller, replica)
                await asyncio.sleep(self.random.uniform(*PAUSE_S))

        async with asyncio.TaskGroup() as clients:
            for replica in self.addresses:
                for send in (self.read, self.change):
                    clients.create_task(repeat(send, replica, always=True))
                for send in (self.read, self._join, self._remove):
                    clients.create_task(repeat(send, replica, always=False))

    async def change(self, caller: Caller, replica: str) -> None:
        """Send one join, leave or removal to a replica."""
        # Only the leader accepts removals, so they get a double share.
        choices = [self._join, self._leave, self._remove, self._remove] if self._joined else [self._join]
        await self.random.choice(choices)(caller, replica)

    async def _join(self, caller: Caller, replica: str) -> None:
        name = f"m{next(self._names)}"

        async def call(_token: str) -> None:
            async with self._open_session(replica, name, 0) as stream:
                welcome = (await _receive(stream, "welcome")).welcome
            if self.random.random() >= ABANDONED_SHARE:
                self._joined[name] = welcome.incarnation

        await caller.record_operation("join", MEMBERS, name, call, replica)

    async def _leave(self, caller: Caller, replica: str) -> None:
        name, incarnation = self._joined.popitem()
        request = host_pb2.HostMessage(deregistration=host_pb2.Deregistration(incarnation=incarnation))

        async def call(_token: str) -> None:
            async with self._open_session(replica, name, incarnation) as stream:
                if (await _receive(stream, "welcome", "gone")).HasField("gone"):
                    raise NotExecutedError("no longer a member")
                await stream.write(request.SerializeToString())
                await _receive(stream, "gone")

        await caller.record_operation("leave", MEMBERS, name, call, replica)

    async def _remove(self, caller: Caller, replica: str) -> None:
        name, incarnation = self._joined.popitem() if self._joined else (f"m{next(self._names)}", 0)

        async def call(_token: str) -> bool:
            reply = await self._ask(replica, "RemoveHost", admin_pb2.RemoveHostRequest(namespace=MEMBERS, host=name))
            return admin_pb2.ChangeReply.FromString(reply).changed

        outcome = await caller.record_operation("remove", MEMBERS, name, call, replica)
        if outcome is Outcome.FAIL and incarnation and name not in self._evicted:
            self._joined[name] = incarnation

    async def read(self, caller: Caller, replica: str) -> None:
        """List the members at a replica, with a linearizable read."""
        request = admin_pb2.ListMembersRequest(namespace=MEMBERS, linearizable=True)

        async def call(_token: str) -> list[str]:
            try:
                reply = admin_pb2.ListMembersReply.FromString(await self._ask(replica, "ListMembers", request))
            except StatusError as error:
                if error.code is Code.NOT_FOUND:  # a missing namespace is a successful, empty read
                    return []
                raise NotExecutedError(str(error)) from None
            for host in reply.departed:
                if host.name not in self._evicted and host.departures[0].cause in EVICTIONS:
                    self._evicted.add(host.name)
                    self._joined.pop(host.name, None)
                    caller.recorder.note("evicted", name=host.name, timeout_ms=self.failure_timeout_ms)
            return sorted(member.name for member in reply.members)

        await caller.record_operation("list", MEMBERS, None, call, replica)

    async def _ask(self, replica: str, method: str, request: Any) -> bytes:
        try:
            async with open_channel(self.addresses[replica], transport=self.transport) as channel:
                return await channel.unary(ADMIN + method, request.SerializeToString(), timeout_ms=CALL_TIMEOUT_MS)
        except StatusError as error:
            if error.had_no_effect:
                raise NotExecutedError(f"{'' if error.sent else NOT_SENT}{error}") from None
            raise

    @asynccontextmanager
    async def _open_session(self, replica: str, name: str, incarnation: int) -> AsyncIterator[StreamCall]:
        """Open a host's stream and send its hello, once: a repeated hello could join again after an eviction."""
        # Nothing listens there. Simulated replicas are on several machines, and reject a loopback address.
        address = f"{HOST if self.transport is None else 'member'}:1"
        hello = host_pb2.Hello(
            protocol_version=PROTOCOL_VERSION,
            namespace=MEMBERS,
            policy=self.policy,
            name=name,
            host=host_pb2.HostDescription(address=address, actor_types=["Member"], weight=1),
            process=f"token-{name}",
            incarnation=incarnation,
            connection=2 if incarnation else 1,
        )
        try:
            async with (
                open_channel(self.addresses[replica], transport=self.transport) as channel,
                asyncio.timeout(CALL_TIMEOUT_MS / 1000),
            ):
                with closing(channel.stream(HOST_STREAM)) as stream:
                    await stream.write(host_pb2.HostMessage(hello=hello).SerializeToString())
                    yield stream
        except StatusError as error:
            if not error.sent:
                raise NotExecutedError(f"{NOT_SENT}{error}") from None
            raise


async def _receive(stream: StreamCall, *kinds: str) -> host_pb2.ServerMessage:
    """Return the next message of one of these kinds. Raises StatusError if the stream ends first."""
    while (payload := await stream.read()) is not None:
        message = host_pb2.ServerMessage.FromString(payload)
        if message.WhichOneof("message") in kinds:
            return message
    raise StatusError(Code.UNAVAILABLE, "the replica closed the stream")
