"""Race machines for hosts in one process that start and stop in any order."""

import asyncio
from collections.abc import Iterator
from functools import partial

from callboard.host import Host, HostSettings, MemoryStore
from callboard.testing.virtual_time import advance
from tests.support.cart import Cart
from tests.support.races.group import Group
from tests.support.races.held import Event, Gate, do_nothing


class SharedStore(MemoryStore):
    """Opens and closes immediately, but returns only when the test releases the operation."""

    def __init__(self, gate: Gate) -> None:
        super().__init__()
        self.gate, self.is_open = gate, False

    async def open(self) -> str:
        self.is_open = True
        await self.gate.run("store", do_nothing)
        return self.store_id

    async def close(self) -> None:
        self.is_open = False
        await self.gate.run("store", do_nothing)


class Lifecycles(Group):
    """A shared store stays open while any host serves. A host stops cleanly whenever it is cancelled."""

    rule = "NothingLeft"
    names = ("r1",)
    held = ("store", "proposal")
    pauses_ms = (100,)

    async def begin(self) -> None:
        await super().begin()
        self.store = SharedStore(self.gate)
        self.programs: dict[str, asyncio.Task[None]] = {}
        self.serving: dict[str, asyncio.Event] = {}
        self._start("h0")
        await advance(100)

    def events(self) -> Iterator[Event]:
        running = [name for name, program in self.programs.items() if not program.done()]
        if len(running) < 2 and len(self.programs) < 4:
            yield "a host starts", len(self.programs), partial(self._start, f"h{len(self.programs)}")
        for name in running:
            yield "a program is cancelled", name, self.programs[name].cancel
        for name, leaves in self.serving.items():
            yield "a host leaves", name, leaves.set

    def _start(self, name: str) -> None:
        self.programs[name] = self.start(self._program(name))

    async def _program(self, name: str) -> None:
        host = Host(
            listen=f"{name}:1",
            cluster="r1:50005",
            namespace="first",
            actors=[Cart],
            name=name,
            store=self.store,
            settings=HostSettings(linger_ms=0),
            system=self.system(name),
        )
        async with host:
            self.serving[name] = asyncio.Event()
            try:
                await self.serving[name].wait()
            finally:
                del self.serving[name]

    async def check(self) -> None:
        assert self.store.is_open or not self.serving, f"the store is closed while {list(self.serving)} are serving"

    async def reuse(self) -> None:
        self._start("h4")
        await advance(1000)
        assert "h4" in self.serving, "a host cannot start on the store that earlier hosts used"
        await self.check()
        self.serving["h4"].set()
        await self.programs["h4"]

    async def end(self) -> None:
        await advance(500)
        await self.check()
        for leaves in self.serving.values():
            leaves.set()
        await advance(HostSettings().leave_timeout_ms)
        assert all(program.done() for program in self.programs.values()), "a host does not stop"
        for name in self.programs:
            assert self.network.find(f"{name}:1")[1] is None, f"{name} still listens after stopping"
        await super().end()
