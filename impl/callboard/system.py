"""Names what a callboard process gets from outside: network, clocks, random numbers and the sink of its trace.

In production the computer has them. A simulation gives others, so that the same code takes the same course
each time. Durations that matter to one process only are measured by the clock of its event loop.
"""

from __future__ import annotations

import logging
import os
import random
import signal
import time
from collections.abc import Callable
from math import floor
from typing import Protocol

from attrs import field, frozen

from callboard import trace_file
from callboard.core.state.tracing import TraceSink
from callboard.transport import Transport

_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", 0))  # Windows has neither


class Clock(Protocol):
    """The clocks of leases, deadlines and reminders."""

    def now_ms(self) -> int:
        """Milliseconds that never go back. Where the computer has such a clock it goes on while it is suspended."""

    def wall_ms(self) -> int:
        """Milliseconds since 1970: comparable between hosts as far as their clocks agree."""


class SystemClock:
    """The computer's clocks."""

    def now_ms(self) -> int:
        return floor(time.clock_gettime(_CLOCK) * 1000)

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


def _make_grpc_transport() -> Transport:
    """Import gRPC only now: programs import `callboard.host` for its actors, too, and their tests need no gRPC."""
    from callboard.transport.grpc_transport import GrpcTransport

    return GrpcTransport()


def _end_process() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


def _abort_process() -> None:
    logging.shutdown()
    os._exit(os.EX_SOFTWARE)


@frozen
class System:
    """One process's surroundings. The defaults are the computer's own."""

    transport: Transport = field(factory=_make_grpc_transport)
    clock: Clock = field(factory=SystemClock)
    random: random.Random = field(factory=random.SystemRandom)
    trace: Callable[[str], TraceSink | None] = trace_file.from_environment
    """Opens the sink for a process of this name, if its trace events are wanted. Raises OSError."""
    end_process: Callable[[], None] = _end_process
    """Asks the process to stop, as `kill` does."""
    abort_process: Callable[[], None] = _abort_process
    """Exits immediately, without cleanup."""
    process_id: Callable[[], int] = os.getpid
    cpu_s: Callable[[], float] = time.thread_time
    """The processor time that the thread of the event loop has used."""

    def generate_token(self) -> str:
        """16 hexadecimal digits that nobody can guess."""
        return self.random.randbytes(8).hex()
