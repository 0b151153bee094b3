"""Checks the output of `harness.deployments.network.caller`."""

import json
from itertools import pairwise

import click
from attrs import frozen

from harness.checkers.history import Outcome
from harness.checkers.writes import Write, check_writes
from harness.deployments.network.caller import ACTORS, DEFINITE

GAP_MAX_S = 15
"""How long one fault may leave an actor unserved, according to the guide's guarantees."""


class CheckError(click.ClickException):
    """The cluster has failed a check, or a fault had no effect."""


@frozen
class History:
    """Calls, as (Unix time, actor, count or error)."""

    calls: tuple[tuple[float, int, int | str], ...]

    @classmethod
    def parse(cls, output: str) -> History:
        """Read the caller's output, skipping its log and an unfinished last line."""
        return cls(tuple(tuple(json.loads(line)) for line in output.split("\n")[:-1] if line.startswith("[")))

    @property
    def end_s(self) -> float:
        """The time of the last outcome, or 0."""
        return self.calls[-1][0] if self.calls else 0

    def serves_all(self, since_s: float) -> bool:
        """Return whether every actor has answered since the given time."""
        return all(any(at > since_s for at in self._list_answers(actor)) for actor in range(ACTORS))

    def list_errors(self, since_s: float) -> list[str]:
        """Return the errors since the given time."""
        return [outcome for at, _, outcome in self.calls if at > since_s and isinstance(outcome, str)]

    def check(self, since_s: float, until_s: float) -> str:
        """Check a period.

        Returns:
            A summary.

        Raises:
            CheckError: A write was lost or repeated at any time, or an actor went unserved for too long.
        """
        if findings := check_writes(_read_write(actor, outcome) for _, actor, outcome in self.calls):
            raise CheckError(str(findings[0]))
        gap_s, writes = 0.0, 0
        for actor in range(ACTORS):
            times = [at for at in self._list_answers(actor) if at > since_s]
            writes += len(times)
            gap_s = max(gap_s, *(later - earlier for earlier, later in pairwise([since_s, *times, until_s])))
        errors = self.list_errors(since_s)
        if gap_s > GAP_MAX_S:
            raise CheckError(f"an actor went unserved for {gap_s:.1f} s; last error: {errors[-1] if errors else None}")
        return f"{writes} writes, {len(errors)} errors, gap {gap_s:.1f} s"

    def _list_answers(self, actor: int) -> list[float]:
        """Return the times at which an actor answered."""
        return [at for at, each, outcome in self.calls if each == actor and isinstance(outcome, int)]


def _read_write(actor: int, outcome: int | str) -> Write:
    if isinstance(outcome, int):
        return Write(str(actor), Outcome.OK, outcome)
    return Write(str(actor), Outcome.FAIL if outcome.startswith(DEFINITE) else Outcome.INFO)
