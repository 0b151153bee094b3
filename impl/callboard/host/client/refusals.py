"""Refuses what would count twice if its turn ran again, and reports that beyond the code that gets the error.

Nobody awaits a message, a reminder or a leftover task, and any code can catch an exception.
"""

from collections.abc import Iterator

from attrs import define, field

from callboard.host.execution.turn import Turn
from callboard.system import System

REPORTED_MS = 600_000
"""How long `doctor` names a refusal."""
REFUSALS_MAX = 100


@define(eq=False)
class Refusals:
    """The refusals of one process."""

    _system: System
    _recent: dict[str, int] = field(init=False, factory=dict)
    """Their texts without the actors' ids, each with the time of its last occurrence, oldest first."""

    def refuse(self, turn: Turn, problem: str) -> RuntimeError:
        """Report a refusal, and return its error. `problem` follows the turn's name, and includes the remedy."""
        text = f"{turn.key.actor_type}.{turn.method} {problem}"
        self._recent.pop(text, None)
        self._recent[text] = self._system.clock.now_ms()
        if len(self._recent) > REFUSALS_MAX:
            del self._recent[next(iter(self._recent))]
        error = RuntimeError(f"{turn.name} {problem}")
        self._system.report_refusal(str(error))
        return error

    def describe_problems(self) -> Iterator[str]:
        """Yield a sentence for operators about each recent refusal, the latest first."""
        oldest_ms = self._system.clock.now_ms() - REPORTED_MS
        return (text for text, at_ms in reversed(self._recent.items()) if at_ms > oldest_ms)
