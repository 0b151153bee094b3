"""Finds a replica that is in contact with a quorum by asking several concurrently."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from callboard.core.hosts.leases import PROBE_HOLD_MS, probe_backoff_ms
from callboard.core.state.table_view import TableView
from callboard.system import System
from callboard.transport import Code, StatusError
from callboard.transport.tls import CertificateReloader

AWAIT_QUORUM = "/callboard.host.v1.Placement/AwaitQuorum"
SLACK_MS = 500
"""Time allowed for a response on top of PROBE_HOLD_MS. Only an overloaded replica takes longer."""
RETRY_PAUSE_S = 2.0


async def find_replica(
    addresses: Sequence[str], view: TableView | None, system: System, certificates: CertificateReloader | None
) -> str:
    """Return the first of `addresses` whose replica confirms a quorum. Keeps trying until it is cancelled.

    `view` is the caller's newest table, which tells the size of the cluster.
    """
    long_pause_s = max(RETRY_PAUSE_S, probe_backoff_ms(view) / 1000)

    async def probe(address: str) -> str:
        while True:
            channel = system.transport.dial(address, message_bytes=1024, certificates=certificates)
            started_ms = system.clock.now_ms()
            try:
                await channel.unary(AWAIT_QUORUM, b"", timeout_ms=PROBE_HOLD_MS + SLACK_MS)
            except StatusError as error:
                is_unaccepted = not error.sent and system.clock.now_ms() - started_ms >= SLACK_MS
                pause_s = long_pause_s if is_unaccepted or error.code is Code.DEADLINE_EXCEEDED else RETRY_PAUSE_S
            else:
                return address
            finally:
                await channel.close()
            await asyncio.sleep(pause_s * system.random.uniform(0.5, 1))

    probes = [asyncio.ensure_future(probe(address)) for address in addresses]
    try:
        await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
        return next(each for each in probes if each.done()).result()
    finally:
        for each in probes:
            each.cancel()
        await asyncio.gather(*probes, return_exceptions=True)
