"""Log destinations other than standard error: standard output, and files that rotate as those of Dapr do."""

import atexit
import datetime as dt
import glob
import gzip
import logging
import shutil
import time
from concurrent.futures import Future, wait
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import override

from attrs import frozen

from callboard.util.stderr import DRAIN_TIMEOUT_S
from callboard.util.threads import DaemonWorker

QUEUED_LINES_MAX = 10_000
SIZE_MB_DEFAULT = 100
"""The size at which a file rotates if only other fields of `Rotation` are set."""
_STAMP = "-????-??-??T??-??-??.??????"


@frozen
class Rotation:
    """When log files rotate, and which old ones are kept. 0 means no limit. With the defaults, files never rotate."""

    size_mb: int = 0
    backups: int = 0
    age_days: int = 0
    compresses: bool = False


class LogFile(RotatingFileHandler):
    """Appends to a file. A full one is renamed to STEM-TIME.SUFFIX."""

    def __init__(self, file: Path, rotation: Rotation) -> None:
        """Open the file, or raise OSError."""
        size_mb = 0 if rotation == Rotation() else rotation.size_mb or SIZE_MB_DEFAULT
        super().__init__(file, maxBytes=size_mb << 20, encoding="utf-8")
        self._rotation = rotation

    @override
    def doRollover(self) -> None:
        file, rotation = Path(self.baseFilename), self._rotation
        old = file.rename(file.with_stem(f"{file.stem}-{dt.datetime.now(dt.UTC):%Y-%m-%dT%H-%M-%S.%f}"))
        full, self.stream = self.stream, self._open()
        assert full is not None
        full.close()
        if rotation.compresses:
            with old.open("rb") as plain, gzip.open(f"{old}.gz", "wb") as packed:
                shutil.copyfileobj(plain, packed)
            old.unlink()
        kept = sorted(file.parent.glob(f"{glob.escape(file.stem)}{_STAMP}{glob.escape(file.suffix)}*"), reverse=True)
        for number, each in enumerate(kept, 1):
            age_days = (time.time() - each.stat().st_mtime) / 86_400
            if 0 < rotation.backups < number or 0 < rotation.age_days < age_days:
                each.unlink()


class QueuedHandler(logging.Handler):
    """Writes to another handler from a thread, so that a stalled disk or reader does not stop the replica.

    Lines that exceed QUEUED_LINES_MAX are dropped, and counted in a later line.
    """

    def __init__(self, target: logging.Handler) -> None:
        super().__init__()
        self._target = target
        self._worker = DaemonWorker("callboard-log")
        self._pending = set[Future[None]]()
        self._dropped = 0
        atexit.register(self.drain)

    @override
    def emit(self, record: logging.LogRecord) -> None:
        if len(self._pending) >= QUEUED_LINES_MAX:
            self._dropped += 1
            return
        if self._dropped:
            text = f"{self._dropped} log lines were dropped because their destination was blocked"
            self._dropped = 0
            self._submit(logging.LogRecord(__name__, logging.ERROR, "", 0, text, None, None))
        self._submit(record)

    def drain(self) -> None:
        """Wait up to DRAIN_TIMEOUT_S for the queued lines to be written."""
        wait(self._pending.copy(), DRAIN_TIMEOUT_S)

    def _submit(self, record: logging.LogRecord) -> None:
        line = logging.makeLogRecord({"msg": self.format(record)})
        # Not `handle`: at exit, `logging` would wait for the lock of a handler that hangs.
        writing = self._worker.submit(lambda: self._target.emit(line))
        self._pending.add(writing)
        writing.add_done_callback(self._pending.discard)
