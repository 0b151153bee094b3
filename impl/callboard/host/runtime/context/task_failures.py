"""Counts, logs and reports the exceptions of background tasks, which no caller sees."""

from collections.abc import Iterator

from attrs import define, field

from callboard.host.common.limits import Stats
from callboard.host.common.logs import TurnWarnings
from callboard.host.common.remote_errors import format_message
from callboard.host.runtime.activations.failures import REPORT_THRESHOLD, RunObserver
from callboard.host.stores.base import ActorKey
from callboard.system import Clock

REPORTED_MS = 600_000
"""How long a failure counts toward a report."""
STREAKS_MAX = 1_000

type _Subject = tuple[str, str, str | None]
"""The actor type, the name of the task's function, and the actor's id, or None for all actors of the type."""


@define
class _Streak:
    """Failures without a success between them."""

    failures: int
    last_ms: int
    last_error: str


@define(eq=False)
class TaskFailures:
    """How the tasks of one host have ended. A function keeps failing if it does so for one actor, or for all."""

    _clock: Clock
    _stats: Stats
    _warnings: TurnWarnings
    _observer: RunObserver | None
    _streaks: dict[_Subject, _Streak] = field(init=False, factory=dict)
    """In the order of their last failures."""

    def record(self, key: ActorKey, function: str, error: BaseException | None) -> None:
        """Record that a task has returned, or has raised `error`."""
        if self._observer is not None:
            self._observer(key.actor_type, f"task {function}", error)
        subjects: list[_Subject] = [(key.actor_type, function, each) for each in (key.actor_id, None)]
        streaks = [self._streaks.pop(subject, None) for subject in subjects]
        if error is None:
            return
        self._stats.types[key.actor_type].methods["task"].failed += 1
        self._warnings.log_failure(f"{key}.task {function}", error, reaches_caller=False)
        now_ms, text = self._clock.now_ms(), f"{type(error).__name__}: {format_message(error):.200}"
        for subject, streak in zip(subjects, streaks, strict=True):
            earlier = 0 if streak is None or now_ms >= streak.last_ms + REPORTED_MS else streak.failures
            self._streaks[subject] = _Streak(earlier + 1, now_ms, text)
        while len(self._streaks) > STREAKS_MAX:
            del self._streaks[next(iter(self._streaks))]

    def describe_problems(self) -> Iterator[str]:
        """Yield a sentence for operators about each function that keeps failing, the latest first."""
        oldest_ms, named = self._clock.now_ms() - REPORTED_MS, set()
        for (kind, function, actor_id), streak in reversed(self._streaks.items()):
            if streak.failures >= REPORT_THRESHOLD and streak.last_ms > oldest_ms and (kind, function) not in named:
                named.add((kind, function))
                owner = f"actor type {kind:.60}" if actor_id is None else f"{kind:.60}/{actor_id:.60}"
                times = f"has failed {streak.failures} times in a row"
                yield f"background task {function:.80} of {owner} {times}, last with {streak.last_error}"
