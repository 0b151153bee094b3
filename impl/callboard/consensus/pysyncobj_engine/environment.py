"""The engine's randomness, disk and network, which simulations replace."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from attrs import field, frozen

from callboard.consensus.disk import Disk
from callboard.consensus.pysyncobj_engine.identity import Directory, open_real_directory
from callboard.consensus.pysyncobj_engine.tracing import TraceSink
from callboard.transport.dialer import open_connection
from callboard.transport.listener import Listener

type OpenDirectory = Callable[[Path, str, tuple[str, ...]], tuple[Directory, Disk, Callable[[], None]]]
"""Opens a data directory, given its path, the replica ID and the peer IDs. The returned callable unlocks it."""
type Connect = Callable[..., Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


@frozen
class Environment:
    """An engine's replaceable dependencies. The clock comes from the running event loop."""

    random: random.Random = field(factory=random.SystemRandom)
    """Chooses election timeouts."""
    open_directory: OpenDirectory = open_real_directory
    connect: Connect = open_connection
    listener: Callable[..., Any] = Listener
    """A factory with the same signature as `Listener`."""
    trace: TraceSink | None = None
