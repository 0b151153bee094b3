"""Stands in for your database: SQLite behind HTTP, so that the counters of all three languages can share it.

`PUT /KEY?fence=F&count=N` raises the key's count to N, and returns the count. The status is 409 if a higher fence has
been used for the key. A new owner reads with a count of 0, which records its fence and so locks out all former owners.
"""

import os
import re
import sqlite3
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WRITE = """
    INSERT INTO counts VALUES (:key, :fence, :count)
    ON CONFLICT (key) DO UPDATE SET fence = :fence, count = max(count, :count) WHERE fence <= :fence
    RETURNING count
"""
"""The check of the fence and the write are one statement, so nothing can happen between them."""


def create_server(path: str) -> ThreadingHTTPServer:
    """Open the database at `path`, and return a server for it that listens on $STORE_ADDRESS."""
    database, lock = sqlite3.connect(path, autocommit=True, check_same_thread=False), threading.Lock()
    database.execute("CREATE TABLE IF NOT EXISTS counts (key TEXT PRIMARY KEY, fence INTEGER, count INTEGER)")

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            status, text = 404, "not found"
            found = re.fullmatch(r"/([\w-]+)\?fence=(\d{1,19})&count=(\d{1,18})", self.path)
            if found and int(found[2]) < 2**63:  # as every fence is
                row = {"key": found[1], "fence": int(found[2]), "count": int(found[3])}
                with lock:
                    counts = database.execute(WRITE, row).fetchall()
                status, text = (200, str(counts[0][0])) if counts else (409, "the fence is stale")
            with suppress(ConnectionError):  # the caller has given up
                self.send_response_only(status)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text.encode())

    host, _, port = os.environ.get("STORE_ADDRESS", "127.0.0.1:7100").rpartition(":")
    ThreadingHTTPServer.request_queue_size = 1024
    return ThreadingHTTPServer((host, int(port)), Handler)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        create_server("counts.db").serve_forever()
