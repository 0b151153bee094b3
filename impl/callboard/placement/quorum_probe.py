"""Probes replicas, to find one with a quorum, to confirm learned addresses, and to recognize `callboard dev`."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from google.protobuf.message import DecodeError

from callboard.core.hosts.leases import PROBE_HOLD_MS, probe_backoff_ms
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.state.table_view import TableView
from callboard.protos.convert import MESSAGE_BYTES_MAX
from callboard.protos.generated import host_pb2
from callboard.system import System
from callboard.transport import Channel, Code, StatusError
from callboard.transport.tls import CertificateReloader

AWAIT_QUORUM = "/callboard.host.v1.Placement/AwaitQuorum"
SLACK_MS = 500
"""Time allowed for a response on top of PROBE_HOLD_MS. Only an overloaded replica takes longer."""
RETRY_PAUSE_S = 2.0
CONFIRM_PAUSE_MAX_S = 60.0
HEAD_START_PER_HOST_S = 0.003
"""The other hosts of a silent replica are probing too, and each of their connections delays the response."""


async def find_replica(
    addresses: Sequence[str], view: TableView | None, system: System, certificates: CertificateReloader | None
) -> tuple[str, Channel]:
    """Find a replica that confirms a quorum. Keeps trying until it is cancelled.

    As in Happy Eyeballs (RFC 8305), each probe starts when the one before it has failed or had its head start.

    Args:
        addresses: The replicas to probe, in order.
        view: The caller's newest table, which tells the size of the cluster.
        system: The transport, clock and randomness.
        certificates: Credentials for mutual TLS.

    Returns:
        The replica's address, and an open channel to it that the caller must close.
    """
    long_pause_s = max(RETRY_PAUSE_S, probe_backoff_ms(view) / 1000)
    head_start_s = 0 if view is None else HEAD_START_PER_HOST_S * len(view.hosts)
    found: dict[str, Channel] = {}
    changed = asyncio.Event()

    async def probe(address: str) -> None:
        while True:
            channel = system.transport.dial(address, message_bytes=MESSAGE_BYTES_MAX, certificates=certificates)
            started_ms = system.clock.now_ms()
            try:
                await channel.unary(AWAIT_QUORUM, b"", timeout_ms=PROBE_HOLD_MS + SLACK_MS)
            except StatusError as error:
                is_unaccepted = not error.sent and system.clock.now_ms() - started_ms >= SLACK_MS
                pause_s = long_pause_s if is_unaccepted or error.code is Code.DEADLINE_EXCEEDED else RETRY_PAUSE_S
            else:
                found[address] = channel
                return
            finally:
                changed.set()
                if found.get(address) is not channel:
                    await channel.close()
            await asyncio.sleep(pause_s * system.random.uniform(0.5, 1))

    probes: list[asyncio.Task[None]] = []
    try:
        try:
            for address in addresses:
                changed.clear()
                probes.append(asyncio.ensure_future(probe(address)))
                with suppress(TimeoutError):
                    async with asyncio.timeout(head_start_s):
                        await changed.wait()
                if found:
                    break
            done, _ = await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                each.result()
        finally:
            for each in probes:
                each.cancel()
            await asyncio.gather(*probes, return_exceptions=True)
        while len(found) > 1:
            await found.popitem()[1].close()
        return found.popitem()
    finally:
        for channel in found.values():
            await channel.close()


async def is_for_development(address: str, system: System, certificates: CertificateReloader | None) -> bool:
    """Return whether a replica is `callboard dev`. One that does not answer is not."""
    channel = system.transport.dial(address, message_bytes=MESSAGE_BYTES_MAX, certificates=certificates)
    try:
        reply = await channel.unary(AWAIT_QUORUM, b"", timeout_ms=PROBE_HOLD_MS + SLACK_MS)
        return host_pb2.AwaitQuorumReply.FromString(reply).for_development
    except StatusError, DecodeError:
        return False
    finally:
        await channel.close()


class AddressLearner:
    """Probes the addresses that the cluster lists in the background, and adds those that respond to `replicas`."""

    def __init__(self, replicas: ReplicaAddresses, system: System, certificates: CertificateReloader | None) -> None:
        self._replicas = replicas
        self._system = system
        self._certificates = certificates
        self._probes: dict[str, asyncio.Task[None]] = {}

    def learn(self, advertised: Sequence[str], view: TableView | None) -> None:
        """Act on the cluster's latest list. `view` is the caller's newest table, which tells the size of the fleet."""
        self._replicas.learn(advertised)
        self._probes = {address: task for address, task in self._probes.items() if not task.done()}
        for address in self._replicas.unconfirmed:
            if address not in self._probes:
                self._probes[address] = asyncio.ensure_future(self._confirm(address, view))

    async def stop(self) -> None:
        """Cancel the probes, and wait until they have closed their connections."""
        for task in self._probes.values():
            task.cancel()
        await asyncio.gather(*self._probes.values(), return_exceptions=True)

    async def _confirm(self, address: str, view: TableView | None) -> None:
        system, pause_s = self._system, RETRY_PAUSE_S
        if view is not None:  # all hosts learn of a restarted replica at the same time
            await asyncio.sleep(system.random.uniform(0, HEAD_START_PER_HOST_S * len(view.hosts)))
        while address in self._replicas.unconfirmed:
            channel = system.transport.dial(address, message_bytes=MESSAGE_BYTES_MAX, certificates=self._certificates)
            try:
                with suppress(StatusError):
                    await channel.unary(AWAIT_QUORUM, b"", timeout_ms=PROBE_HOLD_MS + SLACK_MS)
                    self._replicas.confirm(address)
            finally:
                await channel.close()
            await asyncio.sleep(pause_s * system.random.uniform(0.5, 1))
            pause_s = min(2 * pause_s, CONFIRM_PAUSE_MAX_S)
