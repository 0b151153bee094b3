"""Settings of the service for Dapr sidecars."""

from __future__ import annotations

from attrs import field, frozen
from attrs.validators import ge

from callboard.core.dapr.events import BarrierSettings


@frozen
class SidecarSettings(BarrierSettings):
    """The rounds, with the defaults of a server, and the streams."""

    collect_ms_max: int = field(default=1000, validator=ge(0))
    member_grace_ms: int = field(default=20_000, validator=ge(0))
    """A tenth of it, an election and a round take less than the 5 s in which Dapr tries calls to a dead sidecar's
    actors again."""
    repeat_push_ms: int = field(default=20_000, validator=ge(0))
    replication_factor: int = field(default=100, validator=ge(1))
    window_bytes: int = field(default=16 * 1024 * 1024, validator=ge(1))
    """Bytes of orders that may be in flight over all streams together."""
    write_stall_ms: int = field(default=5000, validator=ge(1))
    """A stream that has not read an order for so long is cut if others wait for the window."""
