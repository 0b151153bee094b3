"""Settings of the service for Dapr sidecars."""

from __future__ import annotations

from attrs import field, frozen
from attrs.validators import ge

from callboard.core.dapr.events import BarrierSettings


@frozen
class SidecarSettings(BarrierSettings):
    """Barrier protocol settings with server defaults, plus stream limits."""

    collect_ms_max: int = field(default=1000, validator=ge(0))
    member_grace_ms: int = field(default=20_000, validator=ge(0))
    """Sized so that a tenth of it, plus an election and a round, fits within Dapr's 5 s call retry window."""
    repeat_push_ms: int = field(default=20_000, validator=ge(0))
    replication_factor: int = field(default=100, validator=ge(1))
    window_bytes: int = field(default=16 * 1024 * 1024, validator=ge(1))
    """Maximum bytes of orders in flight across all streams."""
    write_stall_ms: int = field(default=5000, validator=ge(1))
    """How long a write may stall while the window is contended before its stream is closed."""
