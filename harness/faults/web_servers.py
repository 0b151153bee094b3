"""A real web server in place of a host process. Each of its workers has a host (harness/faults/web_worker.py)."""

import json
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, override

import aiohttp
import psutil

from callboard.host import OutcomeUnknownError
from callboard.host.common.invocation import decode_failure
from callboard.protos.generated.actors_pb2 import Failure
from harness.cluster.hosts import HostProcess
from harness.cluster.processes import UnexpectedExit

WORKERS = 3
TIMEOUT_S = 20
"""The web server kills a worker that hangs or fails to start for this long."""
SERVERS = {
    "uvicorn": "--port={port} --loop=asyncio --no-access-log --timeout-worker-healthcheck={timeout}",
    "gunicorn": "--bind=127.0.0.1:{port} --worker-class=asgi --timeout={timeout} --graceful-timeout=60 "
    "--asgi-loop=asyncio --asgi-lifespan=on --no-control-socket",
}
"""The options of each server. spec/guide/web.md explains the times."""
WARN = {"PYTHONWARNINGS": "default,ignore:unclosed <socket.socket fd=3:ResourceWarning"}
"""Enables warnings, except about the listening socket, which uvicorn's parent process never closes."""
OPTIONS = "WORKER_OPTIONS"
"""The variable in which workers get the options of their hosts, as JSON."""
SERVER_PID = "SERVER_PID"
"""The variable with the server's process id. A worker has another parent if the server dies while the worker starts."""


class WebServer(HostProcess):
    """A uvicorn or gunicorn server whose workers share one log and trace.

    Each worker runs a host named NAME-PID on a free port. These hosts dial each other directly. `address` is the HTTP
    address.
    """

    def __init__(self, server: str, name: str, port: int, directory: Path, options: Mapping[str, str]) -> None:
        super().__init__(name, port, directory, module=(), options={}, environment=WARN)
        flags = SERVERS[server].format(port=port, timeout=TIMEOUT_S).split()
        self.command = [sys.executable, "-m", server, "harness.faults.web_worker:app", f"--workers={WORKERS}", *flags]
        self.command[:0] = ["/bin/sh", "-c", f'export {SERVER_PID}=$$; exec "$@"', "sh"]
        self._workers = directory / f"{name}.workers"
        """Each worker makes a file here, with its process id as the name."""
        self.doomed = set[int]()
        """Workers that a fault is expected to terminate."""
        given = {**options, "name": name, "trace": str(self.trace_path), "workers": str(self._workers)}
        self.environment[OPTIONS] = json.dumps(given)

    @override
    def start(self) -> None:
        shutil.rmtree(self._workers, ignore_errors=True)
        self._workers.mkdir()
        super().start()

    def _list_started(self) -> set[int]:
        return {int(file.name) for file in self._workers.glob("*")}

    def workers(self) -> set[int]:
        """Return the process ids of the workers that run or are frozen."""
        found = set[int]()
        for pid in self._list_started():
            with suppress(psutil.NoSuchProcess):
                found |= {pid} if psutil.Process(pid).status() != psutil.STATUS_ZOMBIE else set()
        return found

    @override
    def members(self) -> set[str]:
        names = {f"{self.name}-{pid}" for pid in self.workers() - self.doomed}
        return names if len(names) >= WORKERS else {*names, f"another worker of {self.name}"}

    def pop_unexpected_exits(self) -> list[UnexpectedExit]:
        """Include worker exits, which the web server hides by starting replacements."""
        ended = self._list_started() - self.workers() - self.doomed if self.wanted else set()
        self.doomed |= ended
        return [*super().pop_unexpected_exits(), *(UnexpectedExit(-1, expected=False) for _ in ended)]


async def post(address: str, path: str, body: object, timeout_s: float) -> Any:
    """Return the response to a POST on a new connection, which any worker may accept.

    Raises:
        CallError: The worker's actor call failed.
        OutcomeUnknownError: No worker responded.
    """
    try:
        limit = aiohttp.ClientTimeout(timeout_s)
        async with aiohttp.request("POST", f"http://{address}/{path}", json=body, timeout=limit) as response:
            if response.status == 503:
                failure = decode_failure(Failure.FromString(await response.read()))
                raise failure
            return await response.json()
    except (aiohttp.ClientError, TimeoutError) as error:
        raise OutcomeUnknownError(f"no worker answered: {error!r}") from None
