"""The leader's requests to the log that are not answered yet: leadership checks and proposals."""

from __future__ import annotations

from collections.abc import Iterator

from attrs import define, field


@define(eq=False)
class RenewalChecks:
    """Renewals that wait for a leadership check. There is one check at a time for all hosts, at least a tick apart.

    `due_ms`: when the next check may begin. `check_id`: of the newest check. Refusals wait for checks too, but are kept
    in `Streams`; they only make a check begin (`asked`).
    """

    due_ms: int
    check_id: int = field(init=False, default=0)
    running: bool = field(init=False, default=False)
    _collected: dict[int, int] = field(init=False, factory=dict)
    _in_check: dict[int, int] = field(init=False, factory=dict)

    def collect(self, incarnation: int, number: int) -> None:
        """Answer this renewal after the next check. It replaces earlier ones of the incarnation."""
        self._collected[incarnation] = number

    def forget(self, incarnation: int) -> None:
        """Do not answer the incarnation. If a check for it runs already, the leader decides when that check ends."""
        self._collected.pop(incarnation, None)

    def begin_at_ms(self, *, asked: bool = False) -> int | None:
        """When the next check may begin; None if nothing waits for one, or one is running."""
        return self.due_ms if (self._collected or asked) and not self.running else None

    def begin(self, now_ms: int, tick_ms: int, *, asked: bool = False) -> dict[int, int] | None:
        """Begin a check if one is due. Returns the renewals that it is for, as numbers by incarnation; else None."""
        at_ms = self.begin_at_ms(asked=asked)
        if at_ms is None or now_ms < at_ms:
            return None
        self.running = True
        self.check_id += 1
        self.due_ms = now_ms + tick_ms
        self._in_check, self._collected = self._collected, {}
        return self._in_check

    def on_confirmed(self, check_id: int) -> dict[int, int] | None:
        """The check succeeded. Returns the renewals to answer: those collected before it began. None for another
        check."""
        if check_id != self.check_id or not self.running:
            return None
        answered, self._in_check, self.running = self._in_check, {}, False
        return answered

    def on_failed(self, check_id: int) -> bool:
        """The check failed: its renewals wait for the next one. Returns whether it was the one that ran."""
        if check_id != self.check_id or not self.running:
            return False
        self._collected = {**self._in_check, **self._collected}
        self._in_check, self.running = {}, False
        return True


@define(eq=False)
class Proposals:
    """At most one proposal of each kind is in flight, and each kind may have to pause before its next."""

    _in_flight: dict[str, int] = field(init=False, factory=dict)
    _last: int = field(init=False, default=0)
    _not_before_ms: dict[str, int] = field(init=False, factory=dict)

    def is_in_flight(self, kind: str) -> bool:
        """Whether a proposal of this kind has not ended."""
        return kind in self._in_flight

    def may_begin(self, kind: str, now_ms: int) -> bool:
        """Whether the leader may make a proposal of this kind now."""
        return kind not in self._in_flight and now_ms >= self.not_before_ms(kind, now_ms)

    def not_before_ms(self, kind: str, otherwise_ms: int) -> int:
        """When the last pause of this kind ends or ended; `otherwise_ms` if there was none."""
        return self._not_before_ms.get(kind, otherwise_ms)

    def begin(self, kind: str) -> int:
        """Note a new proposal of this kind. Returns its number."""
        self._last += 1
        self._in_flight[kind] = self._last
        return self._last

    def end(self, number: int) -> str | None:
        """Note the end of a proposal. Returns its kind; None if it is not in flight."""
        kind = next((each for each, in_flight in self._in_flight.items() if in_flight == number), None)
        if kind is not None:
            del self._in_flight[kind]
        return kind

    def pause(self, kind: str, until_ms: int) -> None:
        """Make no proposal of this kind before then."""
        self._not_before_ms[kind] = until_ms

    def pauses_ms(self) -> Iterator[int]:
        """When the pauses of all kinds end or ended that have no proposal in flight."""
        return (at_ms for kind, at_ms in self._not_before_ms.items() if kind not in self._in_flight)
