"""Measures how long a leader has been trying to commit without a timely success."""

from __future__ import annotations

from attrs import define


@define
class CommitTimer:
    """Fed by the proposer, and advanced and read by `FitnessMonitor`.

    Attributes:
        limit_s: The longest commit that counts as timely.
        waited_s: Time since the first attempt after the last timely commit; None if there was no such attempt.
        missed: Whether the last attempt that ended was late or failed.
        rejection: Why the engine rejected that attempt; empty if it did not.
    """

    limit_s: float = float("inf")
    waited_s: float | None = None
    missed: bool = False
    rejection: str = ""

    def start(self) -> None:
        """Start the timer, unless it is running."""
        self.waited_s = self.waited_s or 0.0

    def advance(self, elapsed_s: float) -> None:
        """Add time, if the timer is running."""
        if self.waited_s is not None:
            self.waited_s += elapsed_s

    def record_commit(self, latency_s: float) -> None:
        """Stop the timer if the commit was timely."""
        if latency_s <= self.limit_s:
            self.reset()
        else:
            self.record_miss()

    def record_miss(self, rejection: str = "") -> None:
        """Record an attempt that was late, timed out, or was cancelled or rejected."""
        self.start()
        self.missed, self.rejection = True, rejection

    def reset(self) -> None:
        """Stop the timer and forget earlier attempts."""
        self.waited_s, self.missed, self.rejection = None, False, ""
