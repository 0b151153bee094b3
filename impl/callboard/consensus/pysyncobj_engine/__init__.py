"""The embedded Raft engine, built on PySyncObj 0.3.17.

The library handles elections, replication and commit tracking. callboard supplies the transport, journal and
serializer, and works around the defects listed in DEFECTS.md.

Read from the outside in: `engine` (asyncio), `transport` (links between replicas), `identity` (of data directories),
`core` (one replica, synchronous), `guards` (checks each message), `raft_library` (the library), and below it `journal`,
`snapshots` and `codec`.
"""

import _socket
import socket

import pysyncobj  # noqa: F401

# The import replaces this function in the whole process, with one that works only on Windows (P1 in DEFECTS.md).
socket.inet_ntop = _socket.inet_ntop
