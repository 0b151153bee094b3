"""Records which callers a replica rejected in the last day, and why.

The list is kept in a local file. In the replicated log, it would let any unauthenticated client force every replica to
write and fsync.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError
from prometheus_client import Counter

from callboard.consensus.disk import REJECTIONS_FILE
from callboard.core.state.host_history import KEPT_S
from callboard.protos.generated import admin_pb2
from callboard.system import Clock
from callboard.transport.identity import ANONYMOUS, Claim
from callboard.util.log_throttle import REJECTIONS_KEPT

WRITE_AFTER_S = 10.0
"""Delay between a rejection and saving the list. It is also saved on shutdown."""
TEXT_LENGTH_MAX = 500


class RejectedCallers:
    """The latest REJECTIONS_KEPT (caller, reason) pairs, persisted in `directory` if one is given."""

    def __init__(self, clock: Clock, counter: Counter, directory: Path | None) -> None:
        self._clock = clock
        self._counter = counter
        self._path = None if directory is None else directory / REJECTIONS_FILE
        self._kept: dict[tuple[str, str], admin_pb2.Rejection] = {}
        self._writing: asyncio.TimerHandle | None = None
        if self._path is not None:
            with suppress(OSError, DecodeError):  # the list is only diagnostic
                stored = admin_pb2.Health.FromString(self._path.read_bytes()).rejections
                self._kept = {(each.caller, each.reason): each for each in stored[-REJECTIONS_KEPT:]}

    def record(self, caller: str, reason: str, claim: Claim = ANONYMOUS) -> None:
        """Record a rejection. `caller` is the certificate identity if known, otherwise the remote address."""
        self._counter.inc()
        key = caller[:TEXT_LENGTH_MAX], reason[:TEXT_LENGTH_MAX]
        rejection = self._kept.pop(key, admin_pb2.Rejection(caller=key[0], reason=key[1]))
        self._kept[key] = rejection
        rejection.role, rejection.certificate_rejected, rejection.host = (
            claim.role,
            claim.certificate_rejected,
            claim.host,
        )
        rejection.count, rejection.last_at_s = rejection.count + 1, self._clock.wall_ms() // 1000
        if len(self._kept) > REJECTIONS_KEPT:
            del self._kept[next(iter(self._kept))]
        if self._writing is None and self._path is not None:
            self._writing = asyncio.get_running_loop().call_later(WRITE_AFTER_S, self.write)

    def list_recent(self) -> list[admin_pb2.Rejection]:
        """Return recent rejections, oldest first."""
        now_s = self._clock.wall_ms() // 1000
        return [each for each in self._kept.values() if now_s - each.last_at_s < KEPT_S]

    def write(self) -> None:
        """Save the list if it has changed, ignoring I/O errors."""
        if self._writing is not None and self._path is not None:
            self._writing.cancel()
            self._writing = None
            with suppress(OSError):
                self._path.write_bytes(admin_pb2.Health(rejections=self.list_recent()).SerializeToString())
