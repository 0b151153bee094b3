"""Replaces a notebook's hosts when a cell redefines their actor classes.

Re-running a cell overwrites the variable that held the old host, which would otherwise keep serving actors with
outdated code and could not be stopped.
"""

import asyncio
import sys
from collections.abc import Iterable, Sequence
from typing import Protocol

from callboard.util.logs import get_logger

log = get_logger(__name__)


class NotebookHost(Protocol):
    """The interface used to identify an outdated host and stop it."""

    namespace: str

    @property
    def name(self) -> str:
        """The host's name."""

    async def leave(self) -> bool:
        """Shut down gracefully."""


_running: dict[NotebookHost, tuple[asyncio.AbstractEventLoop, Sequence[type], int]] = {}
"""The hosts of this notebook with their event loops, actor classes and leave timeouts. Empty in other programs."""


def is_notebook() -> bool:
    """Return whether this process is a Jupyter kernel."""
    return "ipykernel.kernelapp" in sys.modules


def warn_if_redefined(actor_class: type) -> None:
    """Log a warning for each host that runs a former definition of the class."""
    for host in _find_outdated_hosts([actor_class]):
        text = "a host still runs the former definition of this class: start a new Host to replace it"
        log.warning(text, host=host.name, actor_class=actor_class.__qualname__)


async def register_host(host: NotebookHost, classes: Sequence[type], leave_timeout_ms: int) -> None:
    """Register a host, after stopping any in its namespace that run outdated definitions of these classes."""
    if not is_notebook():
        return
    for former in _find_outdated_hosts(classes):
        if former.namespace == host.namespace and (found := _running.pop(former, None)) and not found[0].is_closed():
            leaving = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(former.leave(), found[0]))
            # The current cell may block the former host's event loop.
            await asyncio.wait([leaving], timeout=found[2] / 1000)
    _running[host] = asyncio.get_running_loop(), classes, leave_timeout_ms


def unregister_host(host: NotebookHost) -> None:
    """Forget a host. Idempotent."""
    _running.pop(host, None)


def _find_outdated_hosts(classes: Iterable[type]) -> list[NotebookHost]:
    """Return the hosts that run an outdated definition of any of these classes."""
    newest = {(each.__module__, each.__qualname__): each for each in classes}
    return [
        host
        for host, (_, runs, _) in _running.copy().items()
        if any(newest.get((each.__module__, each.__qualname__), each) is not each for each in runs)
    ]
