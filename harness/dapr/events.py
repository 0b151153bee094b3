"""Input events and output effects of the simulated sidecar's state machine.

Each sidecar numbers its stream attempts from 1. Events from earlier attempts are dropped, just as daprd drops late
orders from an abandoned stream.
"""

from attrs import frozen

from harness.dapr.tables import Order


@frozen
class SidecarSpec:
    """The identity of a sidecar. `name` is "ip:port", its name on the ring."""

    name: str
    app_id: str
    actor_types: tuple[str, ...] = ()
    namespace: str = "default"


@frozen
class Report:
    """One message to the server. `host` is set on reports, and absent on acknowledgements."""

    operation: str
    namespace: str
    app_id: str
    version: int | None = None
    host: SidecarSpec | None = None


@frozen
class Started:
    """The sidecar process is up and may connect."""


@frozen
class StreamOpened:
    """The stream of this attempt can be written to."""

    attempt: int


@frozen
class OpenFailed:
    """The stream could not be opened: the connection was refused or broke immediately."""

    attempt: int


@frozen
class OrderReceived:
    """An order arrived on the stream of this attempt."""

    attempt: int
    order: Order


@frozen
class StreamEnded:
    """The response side of this attempt's stream ended."""

    attempt: int


@frozen
class TimerFired:
    """A timer set by `SetTimer` is due."""

    timer: str


@frozen
class TypesChanged:
    """The application now hosts these actor types."""

    actor_types: tuple[str, ...]


@frozen
class ShutdownAsked:
    """SIGTERM: close the stream gracefully and do not reconnect."""


Event = Started | StreamOpened | OpenFailed | OrderReceived | StreamEnded | TimerFired | TypesChanged | ShutdownAsked


@frozen
class Dial:
    """Open a stream to the address with this index, `after_s` seconds from now."""

    attempt: int
    address_index: int
    after_s: float = 0.0


@frozen
class Send:
    """Write one message to the current stream."""

    report: Report


@frozen
class CloseSend:
    """Half-close the current stream. Its response side stays open until the server ends it."""


@frozen
class SetTimer:
    """Fire `TimerFired(timer)` at this monotonic time; replaces a running timer of the same name."""

    timer: str
    at: float


@frozen
class CancelTimer:
    """Cancel the timer if it is set."""

    timer: str


Effect = Dial | Send | CloseSend | SetTimer | CancelTimer


@frozen
class SidecarSettings:
    """Timing of a simulated sidecar. The defaults match daprd, except for `refused_pause_s`.

    After a "not a leader" rejection, daprd 1.18 dials the next address immediately. Fifty sidecars doing that on the
    replicas' machine would starve the election of CPU. Set `refused_pause_s` to 0 for daprd's behavior.
    """

    dissemination_timeout_s: float = 30.0
    """1.18: how long to wait for an update after a lock before closing the stream."""
    open_failed_pause_s: float = 0.5
    """1.18: delay after a stream fails to open, with 50% jitter."""
    refused_pause_s: float = 0.1
    """1.18: delay after a stream ends before its first order, with 50% jitter."""
    heartbeat_s: float = 1.0
    """1.16: time between reports."""
    reconnect_pause_s: float = 1.0
    """1.16: pause before every new stream but the first."""
    fail_safe_s: float = 15.0
    """1.16: a table that stays locked for longer is cleared and unlocked."""
