"""Decides which code a host pauses, because it keeps blocking the event loop.

Each block stalls the whole host for seconds. Its cause may be one bad input, one bad actor, or a provider that is down
for everyone, and we cannot tell which. So a block counts against three targets, each wider than the last:

    Target                       Is paused after it has blocked
    A request                    twice
    A method of one actor        for three different arguments
    A method of all actors       for three different actors

Timers and reminders count by name, so that a bad one does not stop the others. But names can be unique, as when they
contain an order's id. So all timers or all reminders of a type are a fourth target, for which only new names count.

One rule keeps the healthy calls of a target safe: any run that does not block clears the count. A pause lasts
`PAUSE_MS`. Then one call at a time is tried, and each further block doubles the pause.

A run can end before its task blocks. So if a target's last block was in such a task, its runs count as clean only after
a *probation*. If a task blocks even later, that takes its clean run back.

The host survives a block, so all this is kept in memory.
"""

from collections.abc import Hashable, Iterator

from attrs import define, evolve, field, frozen

from callboard.host.runtime.load.requests import Request

PAUSE_MS, PAUSE_MAX_MS = 30_000, 900_000
RECOVERY_MS = 1_000
"""How long an interrupted request is held back, so that the calls which it has delayed finish before its repeat."""
TRIAL_MS = 5_000
"""How long the first call after a pause runs alone, unless it ends sooner. It may await something before it blocks."""
REPORTED_MS = 600_000
"""How long `doctor` reports a target after its block or its pause."""
KEPT_MS = 3_600_000
"""How long the host remembers it after that."""
TARGETS_MAX = 1_000
REPEATS, CULPRITS = 2, 3
"""The count at which a request is paused, and that for the wider targets."""


@frozen
class Target:
    """The requests that are paused together.

    Attributes:
        what: The method, hook, timer or reminder, like `Turn.what`.
        actor_id: None stands for all actors.
        digest: Identifies the arguments. None stands for all.
    """

    actor_type: str
    what: str
    actor_id: str | None = None
    digest: bytes | None = None

    @property
    def threshold(self) -> int:
        """The count at which it is paused."""
        return CULPRITS if self.digest is None else REPEATS


@define(eq=False)
class _Record:
    """The blocks of one target since its last run without one."""

    target: Target
    until_ms: int
    """When it may run again."""
    count: int = 0
    culprits: set[Hashable] = field(factory=set)
    """For a wider target, the actors or arguments that have blocked."""
    clean_runs: int = 0
    """The runs that have ended without a block, less those whose tasks have blocked afterwards."""
    is_in_run: bool = True
    """Whether the last block was during a run. Otherwise the next one may take a clean run back."""
    trial_ends_ms: int | None = None

    @property
    def is_cleared(self) -> bool:
        return self.clean_runs > 0

    @property
    def is_tripped(self) -> bool:
        """Whether the target is paused, or has yet to pass a trial."""
        return self.count >= self.target.threshold and not self.is_cleared

    def is_paused(self, now_ms: int) -> bool:
        return self.is_tripped and now_ms < self.until_ms

    def add_block(self, culprit: Hashable, now_ms: int, *, is_in_run: bool, is_counted: bool) -> None:
        if is_counted and self.clean_runs:
            self.clean_runs -= 1
        if self.is_cleared:
            self.count, self.clean_runs, self.until_ms, self.culprits = 0, 0, now_ms, set()
        self.is_in_run, self.trial_ends_ms = is_in_run, None
        # Turns that had begun before a pause do not lengthen it.
        if self.is_paused(now_ms) or (culprit in self.culprits and not self.is_tripped):
            return
        self.count += 1
        if culprit is not None and len(self.culprits) < TARGETS_MAX:
            self.culprits.add(culprit)
        if self.is_tripped:
            self.clean_runs = 0
            self.until_ms = now_ms + min(PAUSE_MS << min(self.count - self.target.threshold, 16), PAUSE_MAX_MS)
        else:
            self.until_ms = now_ms + (RECOVERY_MS if culprit is None else 0)

    def get_start_ms(self, culprit: Hashable) -> int:
        """Return when a request may run. Known culprits come last, or they could keep the healthy ones paused."""
        if self.trial_ends_ms is not None:
            return self.trial_ends_ms
        return self.until_ms + (TRIAL_MS if self.is_tripped and culprit in self.culprits else 0)

    def describe(self, now_ms: int) -> str:
        target = self.target
        name = f"{target.actor_type:.60}" + ("" if target.actor_id is None else f"/{target.actor_id:.60}")
        if target.digest is not None:
            times, paused = "once" if self.count == 1 else f"{self.count} times", "repeats of that request"
        elif target.actor_id is not None:
            times, paused = f"for {len(self.culprits)} different arguments", "it in that actor"
        else:
            times, paused = f"for {len(self.culprits)} different actors", "it in all actors"
        text = f"{target.what:.80} of {name} has blocked the event loop {times}"
        if self.is_paused(now_ms):
            text += f", so its host pauses {paused} for another {-((now_ms - self.until_ms) // 1000)} s"
        return text


@frozen
class Obstacle:
    """Why a request may not run now.

    Attributes:
        is_pause: Whether it has blocked repeatedly. Otherwise, it waits for only a moment after its first block.
    """

    text: str
    is_pause: bool


class Pauses:
    """The recent blocks of one host.

    Attributes:
        records: In the order of their last blocks. While it is empty, every request may run.
    """

    def __init__(self) -> None:
        self.records: dict[Target, _Record] = {}
        self._suspects: set[Target] = set()
        """The methods of single actors for which there are records."""

    def record_block(self, request: Request, now_ms: int, *, is_in_run: bool, is_on_probation: bool = False) -> None:
        """Count a block. One in a task can come after the request's run, during or after the probation of that run."""
        targets = _list_targets(request)
        if request.what == "on_deactivate":  # nothing can hold it back, so only its blocks are reported
            del targets[1:]
        elif request.schedule_kind is not None:
            named, every = (self.records.get(target) for target, _ in targets[-2:])
            if named is not None and not (every is not None and every.is_tripped):
                targets.pop()
        for target, culprit in targets:
            record = self.records[target] = self.records.pop(target, _Record(target, now_ms))
            record.add_block(culprit, now_ms, is_in_run=is_in_run, is_counted=not (is_in_run or is_on_probation))
        self._suspects.add(Target(request.key.actor_type, request.what, request.key.actor_id))
        while len(self.records) > TARGETS_MAX:
            del self.records[next(iter(self.records))]

    def needs_probation(self, request: Request) -> bool:
        """Return whether the end of a run proves nothing yet, because the tasks of such runs have blocked."""
        return any(not (record.is_in_run or record.is_cleared) for record, _ in self._find_records(request))

    def record_clean_run(self, request: Request) -> None:
        """Count a run that has ended without a block."""
        for record, _ in self._find_records(request):
            record.clean_runs += 1

    def record_empty_run(self, request: Request) -> None:
        """Record that a run has ended before the application's code. If it was a trial, the next run is one instead."""
        for record, _ in self._find_records(request):
            record.trial_ends_ms = None

    def find_obstacle(self, request: Request, now_ms: int) -> Obstacle | None:
        """Return why a request may not run now, if so."""
        for record, culprit in self._find_records(request):
            if not record.is_cleared and now_ms < record.get_start_ms(culprit):
                return Obstacle(record.describe(now_ms), record.is_tripped)
        return None

    def record_start(self, request: Request, now_ms: int) -> None:
        """Record that a request without an obstacle runs. After a pause, that is a trial."""
        for record, _ in self._find_records(request):
            if record.is_tripped and record.trial_ends_ms is None:
                record.trial_ends_ms = now_ms + TRIAL_MS
            elif record.is_tripped:  # the last trial has not blocked, but it may never end, as a subscription
                record.clean_runs = 1

    def _find_records(self, request: Request) -> Iterator[tuple[_Record, Hashable]]:
        """Yield the records that cover a request, each with the culprit that the request would be."""
        key = request.key
        if Target(key.actor_type, request.what, key.actor_id) in self._suspects:
            targets = _list_targets(request)
        else:  # most calls need no digest of their arguments
            targets = _list_shared_targets(request)
        return ((self.records[target], culprit) for target, culprit in targets if target in self.records)

    def forget_old(self, now_ms: int) -> None:
        """Forget the targets that have recovered, or have not been repeated."""
        for record in tuple(self.records.values()):
            if (record.is_cleared and record.is_in_run) or now_ms >= record.until_ms + KEPT_MS:
                del self.records[record.target]
        self._suspects = {evolve(each, digest=None) for each in self.records if each.actor_id is not None}

    def list_paused(self, now_ms: int) -> list[Target]:
        """Return the paused targets. Any thread may call this."""
        return [each.target for each in tuple(self.records.values()) if each.is_paused(now_ms)]

    def describe(self, now_ms: int) -> Iterator[str]:
        """Yield a sentence about each request that has blocked recently and each wider pause, the latest first."""
        for record in reversed(self.records.values()):
            is_notable = record.is_tripped or (record.target.digest is not None and not record.is_cleared)
            if is_notable and now_ms < record.until_ms + REPORTED_MS:
                yield record.describe(now_ms)


def _list_targets(request: Request) -> list[tuple[Target, Hashable]]:
    """Return the targets of a request, narrowest first. The wider ones come with their culprit."""
    kind, actor_id, digest = request.key.actor_type, request.key.actor_id, request.compute_digest()
    return [
        (Target(kind, request.what, actor_id, digest), None),
        (Target(kind, request.what, actor_id), digest),
        *_list_shared_targets(request),
    ]


def _list_shared_targets(request: Request) -> list[tuple[Target, Hashable]]:
    """Return those of a request's targets that cover all actors of its type."""
    names = [request.what] if (kind := request.schedule_kind) is None else [request.what, f"any {kind}"]
    return [(Target(request.key.actor_type, each), request.key.actor_id) for each in names]
