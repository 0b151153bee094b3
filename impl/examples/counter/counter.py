"""A sharded counter: callboard agent --shards 12 --advertise 127.0.0.1:7001 -- python counter.py (see README.md)."""

import json
import os
import re
import signal
import threading
import time
import zlib
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import override

from lease import Grant, Lease, Owners

SHARDS = 12
STORE = os.environ.get("STORE_ADDRESS", "127.0.0.1:7100")
lease, owners, counts_lock = Lease(), Owners(), threading.Lock()


def add(grant: Grant, key: str) -> int:
    """Count in memory, and write the result to the store before it is acknowledged."""
    if key not in grant.state:
        grant.state.setdefault(key, write(grant, key, 0))
    with counts_lock:
        count: int = grant.state[key] + 1
        grant.state[key] = count
    write(grant, key, count)
    return count


def write(grant: Grant, key: str, count: int) -> int:
    """Raise the stored count to `count`, and return it. This process may freeze here, so the store checks the fence."""
    with closing(HTTPConnection(STORE, timeout=5)) as connection:
        connection.request("PUT", f"/{key}?fence={grant.fence}&count={count}")
        response = connection.getresponse()
        if response.status != 200:
            raise HTTPException(response.read().decode())
        return int(response.read())


class Handler(BaseHTTPRequestHandler):
    """Serves each connection in a thread."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        """POST /add/KEY adds one to a counter, or redirects to its owner."""
        if not (found := re.fullmatch(r"/add/([\w-]+)", self.path, re.ASCII)):
            return self.reply(404, "not found")
        shard = zlib.crc32(found[1].encode()) % SHARDS
        with lease.use(shard) as grant:
            if grant:
                try:
                    count = add(grant, found[1])
                except (OSError, HTTPException) as error:
                    return self.reply(503, f"the outcome is unknown: {error}")
                reply = {"count": count, "fence": grant.fence, "pid": os.getpid(), "shard": shard}
                return self.reply(200, json.dumps(reply))
        if (owner := owners.addresses.get(shard)) and owner != self.headers["Host"]:
            return self.reply(307, "", location=f"http://{owner}{self.path}")
        return self.reply(421, "the shard is moving: try again")

    def do_GET(self) -> None:
        """GET /probe/SHARD?hold_ms=N is a request that works for N ms, for `make faults SERVICE=`."""
        if not (found := re.fullmatch(r"/probe/(\d{1,5})(?:\?hold_ms=(\d{1,4}))?", self.path)):
            return self.reply(404, "not found")
        with lease.use(int(found[1])) as grant:
            if grant:
                time.sleep(int(found[2] or 0) / 1000)
                if grant.is_valid():
                    return self.reply(200, grant.fence)
        return self.reply(421, "not my shard")

    def reply(self, status: int, text: str, location: str = "") -> None:
        """Send a line of text."""
        body = f"{text}\n".encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        if location:
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(body)

    @override
    def handle(self) -> None:
        with suppress(ConnectionError):  # the caller has given up
            super().handle()


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 1024
    server = ThreadingHTTPServer((os.environ.get("LISTEN_HOST", "127.0.0.1"), int(os.environ["PORT"])), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: setattr(lease, "is_leaving", True))
    lease.run()
