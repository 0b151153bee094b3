"""An event loop on virtual time, and simulated processes that run on it.

`run(main())` replaces `asyncio.run`. Computation takes no virtual time, and when all tasks are waiting, the clock
jumps to the next timer. Hours of waiting take milliseconds, and runs are deterministic.

    async def main() -> None:
        host = Process("host-1", clock_rate=1.01)
        host.start(serve())
        await asyncio.sleep(3600)
        host.kill()

pytest-asyncio (1.4 or newer) runs the tests of a directory, and their fixtures, on virtual time if its conftest.py has

    def pytest_asyncio_loop_factories():
        return {"virtual": VirtualLoop}
"""

from callboard.testing.virtual_time.loop import (
    START_S,
    WALL_START_MS,
    StuckError,
    VirtualTime,
    advance,
    call_outside,
    get_virtual_loop,
    settle,
    step,
)
from callboard.testing.virtual_time.offline_loop import VirtualLoop, run
from callboard.testing.virtual_time.processes import Process, Processor, compute, current_process, guard_context

__all__ = [
    "START_S",
    "WALL_START_MS",
    "Process",
    "Processor",
    "StuckError",
    "VirtualLoop",
    "VirtualTime",
    "advance",
    "call_outside",
    "compute",
    "current_process",
    "get_virtual_loop",
    "guard_context",
    "run",
    "settle",
    "step",
]
