"""Impersonates a serving host with a forged hello, renewal, table request and deregistration.

The messages use the victim's incarnation number, which any process can read from the table.
"""

from attrs import frozen

from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.transport import OK, Channel, StatusError

HOST_STREAM = "/callboard.host.v1.Placement/Session"
HIGH = 1_000_000
"""Forged connection and renewal number, higher than any that the victim has used."""


@frozen
class Victim:
    """A member's public identity, the newest table version, and the ID of the store, which rejections reveal."""

    namespace: str
    policy: str
    name: str
    incarnation: int
    version: int
    store_id: str


async def impersonate(channel: Channel, victim: Victim, name: str) -> str:
    """Send the forged messages on a stream opened as host `name`, which may be the victim's name.

    Returns:
        The status with which the leader closes the stream. A leader that accepts the forgery leaves it open.

    Raises:
        StatusError: The stream ended before the leader responded to the hello.
    """
    hello = host_pb2.Hello(
        protocol_version=convert.PROTOCOL_VERSION,
        namespace=victim.namespace,
        policy=victim.policy,
        name=name,
        host=host_pb2.HostDescription(address="impostor:1", actor_types=["Lie"], weight=100, store_id=victim.store_id),
        store_floor=host_pb2.StoreOwnership(),
        process="a guess",
        incarnation=victim.incarnation,
        connection=HIGH,
    )
    renewal = host_pb2.Renewal(
        number=HIGH, incarnation=victim.incarnation, connection=HIGH, version=victim.version, leaving=True
    )
    forged = (
        host_pb2.HostMessage(renewal=renewal),
        host_pb2.HostMessage(table_request=host_pb2.TableRequest(incarnation=victim.incarnation)),
        host_pb2.HostMessage(deregistration=host_pb2.Deregistration(incarnation=victim.incarnation)),
    )
    call = channel.stream(HOST_STREAM)
    try:
        await call.write(host_pb2.HostMessage(hello=hello).SerializeToString())
        await call.read()
        try:
            for message in forged:
                await call.write(message.SerializeToString())
            while await call.read() is not None:
                pass
        except StatusError as error:
            return str(error)
        return str(OK.code)
    finally:
        call.close()
