"""The sidecar state machine that both daprd generations share.

`handle(event, now)` returns effects. It uses no clock, tasks or I/O, and takes its jitter from an injected random
generator. Version-specific behavior is in `modern` (1.18) and `heartbeat` (1.16).
"""

from abc import ABC, abstractmethod
from enum import StrEnum
from random import Random

from attrs import evolve

from harness.dapr.events import (
    CloseSend,
    Dial,
    Effect,
    Event,
    OpenFailed,
    OrderReceived,
    ShutdownAsked,
    SidecarSettings,
    SidecarSpec,
    Started,
    StreamEnded,
    StreamOpened,
    TimerFired,
    TypesChanged,
)
from harness.dapr.tables import Order, Tables


class Connection(StrEnum):
    """The state of the sidecar's one stream."""

    NONE = "none"
    DIALLING = "dialling"
    OPEN = "open"
    CLOSING = "closing"
    """Half-closed, and waiting for the server to close its side. daprd has no timeout here."""
    STOPPED = "stopped"


class SidecarProtocol(ABC):
    """The state machine of one simulated sidecar. Treat its public attributes as read-only."""

    def __init__(self, spec: SidecarSpec, addresses: int, settings: SidecarSettings, random: Random) -> None:
        if addresses < 1:
            raise ValueError("addresses: a sidecar needs at least one placement address, not 0")
        self.spec = spec
        self.settings = settings
        self.connection = Connection.NONE
        self.attempt = 0
        self.served = False
        """Whether the current stream has delivered an order."""
        self.ready = False
        self.tables: Tables | None = None
        self.table_version = 0
        self._addresses = addresses
        self._random = random
        self._stopping = False

    # Version-specific behavior.

    @property
    @abstractmethod
    def locked(self) -> bool:
        """Whether the sidecar is blocking calls to any actor type."""

    @property
    @abstractmethod
    def wedged(self) -> bool:
        """Whether the sidecar is locked and no normal round can unlock it."""

    @abstractmethod
    def _on_opened(self, now: float) -> list[Effect]: ...

    @abstractmethod
    def _on_order(self, order: Order, now: float) -> list[Effect]: ...

    @abstractmethod
    def _on_timer(self, timer: str, now: float) -> list[Effect]: ...

    @abstractmethod
    def _on_types_changed(self) -> list[Effect]: ...

    @abstractmethod
    def _on_lost(self) -> list[Effect]: ...

    @abstractmethod
    def _pause(self, reason: str) -> float: ...

    # Shared behavior.

    @property
    def digest(self) -> str:
        """Digest of the installed tables; empty if there are none."""
        return "" if self.tables is None else self.tables.digest

    @property
    def settled(self) -> bool:
        """Whether the sidecar is connected, ready and unlocked."""
        return self.connection is Connection.OPEN and self.served and self.ready and not self.locked

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Apply an event at monotonic time `now` (seconds), and return its effects."""
        match event:
            case Started():
                return self._dial(0.0) if self.connection is Connection.NONE else []
            case ShutdownAsked():
                return self._shut_down()
            case TypesChanged(actor_types):
                self.spec = evolve(self.spec, actor_types=actor_types)
                return self._on_types_changed() if self.connection is Connection.OPEN else []
            case TimerFired(timer):
                return self._on_timer(timer, now)
            case StreamOpened(attempt) | OpenFailed(attempt) | OrderReceived(attempt) | StreamEnded(attempt):
                return self._on_stream(event, now) if attempt == self.attempt else []

    def _on_stream(self, event: StreamOpened | OpenFailed | OrderReceived | StreamEnded, now: float) -> list[Effect]:
        match event:
            case StreamOpened():
                self.connection = Connection.OPEN
                return self._on_opened(now)
            case OpenFailed():
                return self._on_stream_ended("open_failed")
            case OrderReceived(order=order):
                if self.connection is not Connection.OPEN:
                    return []
                self.served = True
                return self._on_order(order, now)
            case StreamEnded():
                return self._on_stream_ended("lost" if self.served else "refused")

    def _on_stream_ended(self, reason: str) -> list[Effect]:
        """Dial the next address, unless the sidecar is stopping."""
        self.served = False
        effects = self._on_lost()
        if self._stopping:
            self.connection = Connection.STOPPED
            return effects
        return effects + self._dial(self._pause(reason))

    def _dial(self, pause_s: float) -> list[Effect]:
        self.connection = Connection.DIALLING
        self.attempt += 1
        return [Dial(self.attempt, (self.attempt - 1) % self._addresses, pause_s)]

    def _close(self) -> list[Effect]:
        """Half-close the stream. It ends only when the server closes its side."""
        self.connection = Connection.CLOSING
        return [CloseSend()]

    def _shut_down(self) -> list[Effect]:
        self._stopping = True
        if self.connection is Connection.OPEN:
            return self._close()
        if self.connection is not Connection.CLOSING:
            self.connection = Connection.STOPPED
            self.attempt += 1  # ignore further events from the old stream
        return []

    def _install(self, tables: Tables, version: int) -> None:
        self.tables = tables
        self.table_version = version

    def _add_jitter(self, pause_s: float) -> float:
        return pause_s * self._random.uniform(0.5, 1.5)
