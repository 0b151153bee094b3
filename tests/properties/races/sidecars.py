"""Race machines for real replicas and sidecars during leader changes and with slow streams."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from callboard.server.dapr.generated import placement_pb2
from callboard.server.sidecar_service import SERVICE
from callboard.testing.virtual_time import advance, settle
from callboard.transport import StatusError
from tests.support.races.group import Group
from tests.support.races.held import Event
from tests.support.replicas import ScriptedSidecar, make_report


class Sidecars(Group):
    """Deposed leaders send no orders, replicas count only connected sidecars, and rounds complete."""

    rule = "BarrierOrder"
    held = ("proposal", "read", "r1 writes")
    pauses_ms = (100,)

    async def begin(self) -> None:
        await super().begin()
        self.sidecars: dict[int, tuple[str, asyncio.Task[None]]] = {}
        self.unlocked: set[int] = set()
        for number in range(2):
            self._connect(number, "r1")
        await advance(1000)

    def events(self) -> Iterator[Event]:
        yield from super().events()
        for number in range(3):
            for name in (name for name, replica in self.replicas.items() if replica.leads()):
                yield "a sidecar reconnects", f"{number} to {name}", partial(self._connect, number, name)
            if number in self.sidecars:
                yield "a sidecar disconnects", number, self.sidecars[number][1].cancel

    def _connect(self, number: int, replica: str) -> None:
        if number in self.sidecars:
            self.sidecars[number][1].cancel()
        self.sidecars[number] = replica, self.start(self._follow(number, replica, self.state.epoch))

    async def _follow(self, number: int, replica: str, epoch: int) -> None:
        types = ["Cart"] if number < 2 else []  # a sidecar without actors gets a table without any commit
        report = make_report(f"10.0.0.{number}:50002", *types)
        hand = ScriptedSidecar(self.dial(replica).stream(f"/{SERVICE}/ReportDaprStatus"))
        try:
            with suppress(StatusError):
                await hand.send(report)
                while (payload := await hand.call.read()) is not None:
                    assert self.replicas[replica].state.epoch >= epoch, "a deposed leader gives orders"
                    order = placement_pb2.PlacementOrder.FromString(payload)
                    (self.unlocked.add if order.operation == "unlock" else self.unlocked.discard)(number)
                    await hand.acknowledge(order, report)
        finally:
            hand.call.close()

    def check_at_rest(self) -> None:
        for name, replica in self.replicas.items():
            connected = sum(at == name and not task.done() for at, task in self.sidecars.values())
            counted = sum(each.value for family in replica.metrics.runtimes.collect() for each in family.samples)
            assert counted <= connected, f"{name} counts sidecars that are gone"

    async def reuse(self) -> None:
        self.unlocked.clear()
        for number in range(3):
            self._connect(number, self.leader.settings.replica_id)
        await advance(2000)
        assert len(self.unlocked) == 3, f"the round unlocked only sidecars {self.unlocked}"

    async def end(self) -> None:
        self.leader = await self.stabilize()
        await super().end()
        await settle()
        self.check_at_rest()
