"""A client of `callboard agent`. It needs only the standard library: copy it into your service."""

import json
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from typing import Any

AGENT = os.environ.get("CALLBOARD_AGENT", "http://127.0.0.1:50015").removeprefix("http://")


@dataclass
class Grant:
    """One shard under one fence. A new fence starts with an empty `state`, because another owner may have written."""

    fence: str
    state: dict[str, Any] = field(default_factory=dict)
    until: tuple[float, float] = (0, 0)

    def is_valid(self) -> bool:
        """Check the deadline on both clocks, because the monotonic one stops while the machine is suspended."""
        return time.monotonic() < self.until[0] and time.time() < self.until[1]


class Lease:
    """The shards that this process may serve. Call `run` in one thread, and `use` in each request."""

    def __init__(self) -> None:
        self.is_leaving = False
        self._lock = threading.Lock()
        self._grants: dict[int, Grant] = {}
        self._serving: set[int] = set()
        self._running = Counter[int]()

    @contextmanager
    def use(self, shard: int) -> Iterator[Grant | None]:
        """Yield the shard's grant, or None if it must be refused. A handoff waits for the block, until the deadline."""
        with self._lock:
            grant = self._grants[shard] if shard in self._serving and self._grants[shard].is_valid() else None
            running = Counter([shard] if grant else [])
            self._running += running
        try:
            yield grant
        finally:
            with self._lock:
                self._running -= running

    def run(self) -> None:
        """Poll the agent. After `is_leaving` is set, return when the shards have moved or their deadline has passed."""
        token = ""
        while True:
            with self._lock:
                holding = self._serving | self._running.keys()
            sent = time.monotonic(), time.time()  # before sending, so that a late reply cannot extend the lease
            reply = call("/v1/lease", 5, {"token": token, "holding": list(holding), "leaving": self.is_leaving})
            if reply is None:  # change nothing: the deadline does the rest
                if self.is_leaving and not any(grant.is_valid() for grant in self._grants.values()):
                    return
            elif reply["left"]:
                return
            else:
                token, valid_s = reply["token"], reply["valid_ms"] / 1000
                fences = {int(shard): fence for shard, fence in reply["shards"].items()}
                self._adopt(fences, (sent[0] + valid_s, sent[1] + valid_s))

    def _adopt(self, fences: dict[int, str], until: tuple[float, float]) -> None:
        with self._lock:
            self._serving = set(fences)
            for shard, fence in fences.items():
                if shard not in self._grants or self._grants[shard].fence != fence:
                    self._grants[shard] = Grant(fence)
            for shard in self._serving:
                self._grants[shard].until = until


class Owners:
    """The address of each shard's owner, for routers. It may be out of date, so an owner must check its lease."""

    def __init__(self) -> None:
        self.addresses: dict[int, str] = {}
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        version = ""
        while True:
            if reply := call(f"/v1/owners?after={version}", 60):
                version = reply["version"]
                self.addresses = {shard: owner["address"] for shard, owner in enumerate(reply["owners"]) if owner}


def call(path: str, timeout_s: float, body: object = None) -> Any:
    """Return the agent's reply. After an error, print it, wait briefly, and return None."""
    try:
        with closing(HTTPConnection(AGENT, timeout=timeout_s)) as connection:
            method, content = ("POST", json.dumps(body).encode()) if body else ("GET", None)
            connection.request(method, path, content, {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status == 200:
                return json.load(response)
            problem = response.read().decode()
    except (OSError, HTTPException, ValueError) as error:
        problem = str(error)
    print(f"callboard agent: {problem}", file=sys.stderr)
    time.sleep(0.25)
    return None
