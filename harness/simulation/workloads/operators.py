"""Simulated operators that call the admin service."""

import asyncio
import itertools
from contextlib import suppress
from random import Random
from typing import Any

from attrs import define, field

from callboard.core.state.slot_records import WEIGHT_DEFAULT, slot_of
from callboard.protos.generated import admin_pb2
from callboard.testing.simulated_cluster import ADMIN
from callboard.transport import StatusError
from harness.checkers.history import Outcome
from harness.simulation.environment.world import World
from harness.simulation.workloads.actors import KINDS

ATTEMPTS = 40
STREAM_S = 10.0
"""Timeout for a backup or restore."""
WEIGHED = ("ghost-1", "ghost-2")
"""Unused host names whose weights serve as registers."""


async def change(world: World, method: str, **fields: Any) -> bool | None:
    """Send an admin change to the replicas in rotation until one acknowledges it.

    It applies to the plan's namespace, unless `fields` names another.

    Returns:
        Whether it changed anything, or None if no attempt was acknowledged and the outcome is unknown.
    """
    addresses, may_be_done, request_id = itertools.cycle(world.addresses.split(",")), False, ""
    for _ in range(ATTEMPTS):
        if not may_be_done:  # a new id, so that the log shows if a replica was wrong when it said "nothing was changed"
            world.changes += 1
            request_id = f"request {world.changes}"
        kind = getattr(admin_pb2, f"{method}Request")
        request = kind(request_id=request_id, **({"namespace": world.plan.namespace} | fields))
        try:
            reply = await world.ask(next(addresses), method, request)
        except StatusError as error:
            may_be_done |= not error.had_no_effect
            if not may_be_done:
                world.unchanged.append(request_id)
            await asyncio.sleep(0.1)
        else:
            return bool(admin_pb2.ChangeReply.FromString(reply).changed)
    return None


async def back_up(world: World, request: admin_pb2.BackupRequest | None = None, cluster: str = "") -> bytes | None:
    """Return a backup from the first replica that gives one; None if none does."""
    for replica in (cluster or world.addresses).split(","):
        with suppress(StatusError, TimeoutError):
            chunks = await _stream(world, replica, "Backup", request or admin_pb2.BackupRequest())
            return b"".join(admin_pb2.BackupChunk.FromString(chunk).content for chunk in chunks)
    return None


async def restore(world: World, content: bytes, successor: str = "", cluster: str = "") -> bool:
    """Restore a backup through whichever replica leads. Returns whether that succeeded."""
    request = admin_pb2.RestoreChunk(content=content, successor=successor, take_store=not successor)
    for replica in itertools.islice(itertools.cycle((cluster or world.addresses).split(",")), ATTEMPTS):
        with suppress(StatusError, TimeoutError):
            await _stream(world, replica, "Restore", request)
            return True
        await asyncio.sleep(0.2)
    return False


async def move(world: World, former: str, new: str) -> None:
    """Move the cluster to new replicas like `callboard resize`, retrying each step until it succeeds."""
    group, content = "", b""
    while not group:
        for replica in new.split(","):
            with suppress(StatusError):
                reply = await world.ask(replica, "Status", admin_pb2.StatusRequest(linearizable=True))
                group = group or admin_pb2.StatusReply.FromString(reply).successor_name
        await asyncio.sleep(0.2)
    request = admin_pb2.BackupRequest(successor=group, successor_addresses=new.split(","))
    while not content:
        content = await back_up(world, request, former) or b""
        await asyncio.sleep(0.2)
    while not await restore(world, content, group, new):
        pass


async def _stream(world: World, replica: str, method: str, request: Any) -> list[bytes]:
    channel = world.dial_as_operator(replica)
    call = channel.stream(f"/{ADMIN}/{method}")
    try:
        async with asyncio.timeout(STREAM_S):
            await call.write(request.SerializeToString())
            await call.end_writing()
            replies = []
            while (reply := await call.read()) is not None:
                replies.append(reply)
            return replies
    finally:
        call.close()
        await channel.close()


@define(eq=False)
class Operator:
    """Admin workload that writes and reads host marks and looks up actor owners.

    Exercises `LinearizableMembership`, `DurableMembership` and `OwnerAgreement`.
    """

    world: World
    random: Random
    _process: int = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._process = self.world.recorder.new_process()

    async def work(self) -> None:
        """Run random operations until the workload stops."""
        while self.world.calls_wanted:
            await asyncio.sleep(self.random.uniform(0.05, 1.0))
            name = f"{self.random.choice(WEIGHED)}{self.world.restores or ''}"
            match self.random.randrange(5):
                case 0 | 1:
                    await self.mark(name, "weight", self.random.randrange(1, 10_000))
                case 2 | 3:
                    await self.read(self.world.mark_key(name, "weight"))
                case _:
                    await self._look_up(
                        self.random.choice(KINDS).__name__, str(self.random.randrange(self.world.plan.actors))
                    )

    async def mark(self, host: str, what: str, value: int) -> bool:
        """Set a host mark, or clear it with 0. Return whether the write was acknowledged."""
        recorder = self.world.recorder
        number = recorder.invoke(self._process, "write", self.world.mark_key(host, what), value or None)
        if await change(self.world, "MarkHost", host=host, **{what: value}) is None:
            recorder.complete(number, Outcome.INFO)
            self._process = recorder.new_process()
            return False
        recorder.complete(number, Outcome.OK)
        return True

    async def read(self, key: str) -> bool:
        """Do a linearizable read of a mark on a random replica. Return whether it succeeded."""
        world, recorder = self.world, self.world.recorder
        _, _, host, what = key.split("/")
        request = admin_pb2.ListMembersRequest(namespace=world.plan.namespace, linearizable=True)
        number = recorder.invoke(self._process, "read", key)
        try:
            response = await world.ask(self.random.choice(world.addresses.split(",")), "ListMembers", request)
        except StatusError as error:
            recorder.complete(number, Outcome.FAIL, error=str(error))
            return False
        reply = admin_pb2.ListMembersReply.FromString(response)
        listed = {each.name: each for each in (*reply.members, *reply.marked)}.get(host, admin_pb2.Member())
        value = int(getattr(listed, what))
        # Members without a marked weight are listed with their own, the default. Other hosts have no incarnation.
        unmarked = WEIGHT_DEFAULT if what == "weight" and listed.incarnation else 0
        recorder.complete(number, Outcome.OK, value if value != unmarked else None)
        return True

    async def read_all(self) -> None:
        """Read each mark that any operator has written since the last restore."""
        for key in self.world.recorder.history().group_by_key(["write"]):
            for _ in range(ATTEMPTS if key.startswith(f"mark/{self.world.restores}/") else 0):
                if await self.read(key):
                    break

    async def _look_up(self, actor_type: str, actor_id: str) -> None:
        world = self.world
        request = admin_pb2.LookupRequest(namespace=world.plan.namespace, actor_type=actor_type, actor_id=actor_id)
        try:
            response = await world.ask(self.random.choice(world.addresses.split(",")), "Lookup", request)
        except StatusError:
            return
        reply = admin_pb2.LookupReply.FromString(response)
        view = world.checker.views[world.plan.namespace, reply.version]
        owner = view.tables[actor_type].owners[slot_of(actor_type, actor_id, view.slot_bits)]
        if reply.incarnation != owner:
            names = f"a lookup returns {reply.incarnation}, but table version {reply.version} has {owner}"
            world.report_violation("OwnerAgreement", f"{names} as owner of {actor_type}/{actor_id}")
