"""Reachability probe for a host's port, used by other hosts and the leader to confirm a fault."""

import asyncio

from attrs import frozen

from callboard.protos.generated.actors_pb2 import PingRequest
from callboard.transport import Channel, ConnectFailure, StatusError, Transport
from callboard.transport.identity import HostIdentity
from callboard.transport.tls import CertificateReloader

PING = "/callboard.actors.v1.Actors/Ping"
REPLY_BYTES_MAX = 1024


@frozen
class PortProbe:
    """Pings the hosts of one namespace."""

    transport: Transport
    certificates: CertificateReloader | None
    namespace: str

    def dial(self, name: str, address: str) -> Channel:
        """Return a channel to a host. The caller closes it."""
        expects = HostIdentity.for_host(self.namespace, name)
        return self.transport.dial(
            address, message_bytes=REPLY_BYTES_MAX, certificates=self.certificates, expects=expects
        )

    async def ping(self, channel: Channel, cluster_id: str, name: str, timeout_ms: int) -> bool:
        """Return whether the named host, rather than another process at its address, responds in time."""
        request = PingRequest(cluster_id=cluster_id, namespace=self.namespace, host=name)
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + timeout_ms / 1000
        while (left_ms := int(1000 * (deadline_s - clock()))) > 0:
            try:
                await channel.unary(PING, request.SerializeToString(), timeout_ms=left_ms)
            except StatusError as error:
                # Connecting has a shorter timeout, which a TLS handshake with a busy host can exceed.
                if error.failure is not ConnectFailure.TIMEOUT:
                    break
            else:
                return True
        return False
