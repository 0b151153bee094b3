"""Logs connections that lead to the wrong process."""

from callboard.util.logs import get_logger

MISMATCHES_KEPT = 1000


class MismatchLog:
    """Logs once that an address leads to the wrong cluster or host, however often it is dialed."""

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}

    def report(self, address: str, reason: str) -> None:
        """Log the mismatch, unless it is the last one that was logged for this address."""
        if self._reasons.pop(address, None) != reason:
            get_logger(__name__).warning("connection reached the wrong process", address=address, reason=reason)
        self._reasons[address] = reason
        if len(self._reasons) > MISMATCHES_KEPT:
            del self._reasons[next(iter(self._reasons))]
