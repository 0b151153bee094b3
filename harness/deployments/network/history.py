"""Checks the output of `harness.deployments.network.caller`."""

from __future__ import annotations

import json
from itertools import pairwise

import click
from attrs import frozen

from harness.deployments.network.caller import ACTORS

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
        return all(any(at > since_s for at, _ in self._list_answers(actor)) for actor in range(ACTORS))

    def list_errors(self, since_s: float) -> list[str]:
        """Return the errors since the given time."""
        return [outcome for at, _, outcome in self.calls if at > since_s and isinstance(outcome, str)]

    def check(self, since_s: float, until_s: float) -> str:
        """Check a period.

        Returns:
            A summary.

        Raises:
            CheckError: An acknowledged write was lost at any time, or an actor went unserved for too long.
        """
        gap_s, writes = 0.0, 0
        for actor in range(ACTORS):
            answers = self._list_answers(actor)
            for (_, before), (_, after) in pairwise(answers):
                if after <= before:
                    raise CheckError(f"a write was lost: actor {actor} counted {after} after {before}")
            times = [at for at, _ in answers if at > since_s]
            writes += len(times)
            gap_s = max(gap_s, *(later - earlier for earlier, later in pairwise([since_s, *times, until_s])))
        errors = self.list_errors(since_s)
        if gap_s > GAP_MAX_S:
            raise CheckError(f"an actor went unserved for {gap_s:.1f} s; last error: {errors[-1] if errors else None}")
        return f"{writes} writes, {len(errors)} errors, gap {gap_s:.1f} s"

    def _list_answers(self, actor: int) -> list[tuple[float, int]]:
        return [(at, outcome) for at, each, outcome in self.calls if each == actor and isinstance(outcome, int)]
