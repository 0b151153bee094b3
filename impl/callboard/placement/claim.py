"""The points at which a host's state store takes part in its membership."""

from collections.abc import Callable

from callboard.core.hosts.connection import Connection, ConnectionEvent
from callboard.core.hosts.host_events import GoneReceived, WelcomeReceived
from callboard.core.hosts.messages import Welcome
from callboard.core.state.slot_records import StoreOwnership
from callboard.protos.generated import host_pb2


class Claim:
    """The claim of a host that has no state store, such as an agent. `StoreClaim` overrides each method."""

    error = ""
    """Why the last access to the store failed; empty if it succeeded."""

    async def read_for_hello(self) -> StoreOwnership | None:
        """Return the ownership record for a hello that joins."""
        return None

    def add_to_hello(self, hello: host_pb2.Hello) -> None:
        """Describe the store in a hello."""

    def check(self, welcome: Welcome) -> None:
        """Raise ValueError if the welcome's ownership record must not be written to the store."""

    async def take(self, event: WelcomeReceived) -> WelcomeReceived | GoneReceived:
        """Claim the store after a welcome, and return the event for the protocol."""
        return event

    async def may_recover(self, _reported: StoreOwnership | None, /) -> bool:
        """Return whether a later hello may be accepted, although the one that reported this record was rejected."""
        return False

    def record_welcome(self) -> None:
        """Note that the protocol has accepted a welcome."""

    def start_polling(self) -> None:
        """Check the store's owner regularly, until `stop`."""

    def add_to_load(self, load: host_pb2.Load) -> None:
        """Describe the store in a renewal's load report."""

    async def prepare_to_leave(self) -> None:
        """Finish what the leader must hear of before the host leaves."""

    async def stop(self) -> None:
        """Cancel all background work. Idempotent."""


type ClaimFactory = Callable[[Connection, Callable[[ConnectionEvent], None]], Claim]
"""Creates a claim from the host's protocol, and the function that passes an event to it."""
