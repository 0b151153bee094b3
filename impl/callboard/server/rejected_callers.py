"""A replica remembers for a day which callers it refused, and why.

The list is in a file of the data directory and not in the replicated log: otherwise any stranger could make all
replicas write and sync.
"""

from __future__ import annotations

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
"""The replica writes the file so long after a refusal, and when it stops."""
TEXT_LENGTH_MAX = 500


class RejectedCallers:
    """The newest REJECTIONS_KEPT pairs of caller and reason. `directory`: None for a replica without files."""

    def __init__(self, clock: Clock, counter: Counter, directory: Path | None) -> None:
        self._clock = clock
        self._counter = counter
        self._path = None if directory is None else directory / REJECTIONS_FILE
        self._kept: dict[tuple[str, str], admin_pb2.Rejection] = {}
        self._writing: asyncio.TimerHandle | None = None
        if self._path is not None:
            with suppress(OSError, DecodeError):  # a replica serves without this list too
                stored = admin_pb2.Health.FromString(self._path.read_bytes()).rejections
                self._kept = {(each.caller, each.reason): each for each in stored[-REJECTIONS_KEPT:]}

    def record(self, caller: str, reason: str, claim: Claim = ANONYMOUS) -> None:
        """Count and remember a refusal. `caller`: whom its certificate speaks for, or else its computer."""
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
        """The refusals, the oldest first."""
        now_s = self._clock.wall_ms() // 1000
        return [each for each in self._kept.values() if now_s - each.last_at_s < KEPT_S]

    def write(self) -> None:
        """Write the file if there are new refusals. A full disk or a crash loses only this list."""
        if self._writing is not None and self._path is not None:
            self._writing.cancel()
            self._writing = None
            with suppress(OSError):
                self._path.write_bytes(admin_pb2.Health(rejections=self.list_recent()).SerializeToString())
