"""Random numbers, disk and network of an engine. A simulation replaces them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeAlias

from attrs import field, frozen

from callboard.consensus.disk import Disk
from callboard.consensus.pysyncobj_engine.identity import Directory, open_real_directory
from callboard.consensus.pysyncobj_engine.tracing import TraceSink
from callboard.transport.listener import Listener

OpenDirectory: TypeAlias = Callable[[Path, str, tuple[str, ...]], tuple[Directory, Disk, Callable[[], None]]]
"""Takes data directory, replica id and ids of the peers. Returns also what releases the lock of the directory."""
Connect: TypeAlias = Callable[..., Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


@frozen
class Environment:
    """Random numbers, disk, network and trace of one engine. Its clock is that of the running event loop."""

    random: random.Random = field(factory=random.SystemRandom)
    """Chooses election timeouts."""
    open_directory: OpenDirectory = open_real_directory
    connect: Connect = asyncio.open_connection
    listener: Callable[..., Any] = Listener
    """Makes what stands for a `Listener`, with its arguments."""
    trace: TraceSink | None = None
