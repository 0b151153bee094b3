"""The embedded Raft engine, built on PySyncObj 0.3.17.

The library handles elections, replication and commit tracking. callboard supplies the transport, journal and
serializer, and works around the defects listed in DEFECTS.md.

Read from the outside in: `engine` (asyncio), `transport` (links between replicas), `identity` (of data directories),
`core` (one replica, synchronous), `guards` (checks each message), `raft_library` (the library), and below it `journal`,
`snapshots` and `codec`.
"""

import _socket
import socket
from importlib import import_module

# The import replaces `inet_ntop` in the whole process, with one that works only on Windows (P1 in DEFECTS.md). With
# PYTHON_LAZY_IMPORTS=all, an import statement would do that only after the repair.
import_module("pysyncobj")
socket.inet_ntop = _socket.inet_ntop
