"""Model of turn scheduling within one host.

Each call runs as one turn. An actor runs one turn at a time, and other calls wait in arrival order. A call from the
chain that holds the turn runs inside that turn if the actor is reentrant. Otherwise it would deadlock and is rejected.
A call has one of three outcomes:

    done      it ran, and its reply passed the lease check
    not run   it was not executed and may be retried automatically
    unknown   it may have run, so only the caller may retry it

When the slots move, the host retains the actors that are in a turn. Their turns continue until the retention limit or
the end of the lease.

Not modelled: interleaving methods, streamed results, load shedding, and slots that return to a host that still retains
their actors (see spec.model.exclusive).
"""

from dataclasses import dataclass, field

DONE, NOT_RUN, UNKNOWN = "done", "not run", "unknown"


@dataclass
class Call:
    """An actor call. An empty `chain` starts a new call chain; `deadline` is on the host's clock."""

    number: int
    actor: str
    deadline: int
    chain: str = ""
    began: bool = False
    outcome: str | None = None
    early_until: int | None = None
    """When the call stops waiting for its slot to be granted."""


@dataclass
class Actor:
    """An activation with its current turn, the calls running inside that turn, and its mailbox."""

    turn: Call | None = None
    inside: list[Call] = field(default_factory=list)
    waiting: list[Call] = field(default_factory=list)


@dataclass
class Host:
    """A host whose slots are all assigned, granted and revoked together.

    All times are in milliseconds on the host's clock. See spec.model.leases for the lease deadlines.

    Attributes:
        retention: How long a turn may continue after its slot has moved.
        admits_until: When the lease stops admitting new turns.
        cancels_at: When running turns are cancelled because the lease is about to expire.
        lease_expires_at: When the lease expires.
        cancel_lost_at: When turns in lost slots are cancelled.
    """

    mailbox_max: int
    early_max: int
    early_wait: int
    retention: int
    now: int = 0
    owner: bool = False
    granted: bool = False
    reentrant: frozenset[str] = frozenset()
    admits_until: int = 0
    cancels_at: int = 0
    lease_expires_at: int = 0
    cancel_lost_at: int | None = None
    actors: dict[str, Actor] = field(default_factory=dict)
    early: list[Call] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)

    @property
    def serves(self) -> bool:
        """Whether new turns may start."""
        return self.owner and self.granted and self.now < self.admits_until

    # -- calls

    def call(self, call: Call) -> None:
        """Run, queue or reject an incoming call."""
        self.calls.append(call)
        if self.serves or (self.now < self.admits_until and self._holds_turn(call)):
            self._dispatch(call)
        elif self.owner:
            self._wait_early(call)
        else:
            self._end(call, NOT_RUN)

    def _holds_turn(self, call: Call) -> bool:
        """Return whether the call's chain holds the actor's turn, which needs the call even after a slot move."""
        actor = self.actors.get(call.actor)
        return actor is not None and actor.turn is not None and call.chain != "" and call.chain == actor.turn.chain

    def _wait_early(self, call: Call) -> None:
        """Queue a call until its slot can be served, subject to time and queue limits."""
        if len(self.early) >= self.early_max or call.deadline <= self.now:
            self._end(call, NOT_RUN)
        else:
            call.early_until = min(call.deadline, self.now + self.early_wait)
            self.early.append(call)

    def _dispatch(self, call: Call) -> None:
        actor = self.actors.setdefault(call.actor, Actor())
        own_turn = actor.turn is not None and call.chain != "" and call.chain == actor.turn.chain
        if actor.turn is None:
            actor.turn = call
            self._begin(actor, call)
        elif own_turn and call.actor in self.reentrant:
            self._begin(actor, call)
        elif own_turn or len(actor.waiting) >= self.mailbox_max:
            self._end(call, NOT_RUN)
        else:
            actor.waiting.append(call)

    def _begin(self, actor: Actor, call: Call) -> None:
        call.began = True
        actor.inside.append(call)

    def _end(self, call: Call, outcome: str) -> None:
        """Record a call's first outcome. A started call is never reported as not run (DefiniteOrUnknown)."""
        if call.outcome is None:
            call.outcome = UNKNOWN if call.began and outcome == NOT_RUN else outcome

    # -- turns

    def finish(self, call: Call) -> None:
        """Complete a running call. Its outcome is unknown if the reply fails the lease check."""
        actor = self.actors.get(call.actor)
        if actor is None or call not in actor.inside:
            return
        self._end(call, DONE if self.holds_grant() and self.now < self.lease_expires_at else UNKNOWN)
        self._leave_turn(actor, call)

    def _leave_turn(self, actor: Actor, call: Call) -> None:
        actor.inside.remove(call)
        if not actor.inside:
            actor.turn = None
            self._next_turn(call.actor, actor)
            self._release_if_idle()

    def _next_turn(self, name: str, actor: Actor) -> None:
        """Start the oldest waiting call, or reject all waiting calls if the host is not serving."""
        while actor.turn is None and actor.waiting:
            call = actor.waiting.pop(0)
            if call.outcome is None and self.serves:
                actor.turn = call
                self._begin(actor, call)
            else:
                self._end(call, NOT_RUN)
        if not self.serves and actor.turn is None and not self.owner:
            self.actors.pop(name, None)

    def holds_grant(self) -> bool:
        """Return whether the host holds a grant, including one that it keeps only for retained actors."""
        return self.granted

    # -- placement events

    def assign_slots(self) -> None:
        """Make this host the owner of the slots, without granting them yet."""
        self.owner, self.granted, self.cancel_lost_at = True, False, None

    def grant_slots(self) -> None:
        """Grant the slots once their previous owners have released them."""
        self.granted = True
        self.retry_early_calls()

    def retry_early_calls(self) -> None:
        """Retry the calls that are waiting for a grant, in arrival order."""
        early, self.early = self.early, []
        for call in early:
            if call.outcome is None:
                if not self.owner:
                    self._end(call, NOT_RUN)
                elif self.serves:
                    self._dispatch(call)
                else:
                    self.early.append(call)

    def revoke_slots(self) -> None:
        """Give the slots to another owner, rejecting queued calls and retaining the busy actors."""
        self.owner = False
        self.cancel_lost_at = self.now + self.retention
        for name, actor in list(self.actors.items()):
            for call in actor.waiting:
                self._end(call, NOT_RUN)
            actor.waiting = []
            if actor.turn is None:
                del self.actors[name]
        self.retry_early_calls()
        self._release_if_idle()

    def _release_if_idle(self) -> None:
        if not self.owner and not self.actors:
            self.granted, self.cancel_lost_at = False, None

    # -- time

    def advance(self, until: int) -> None:
        """Advance the clock one millisecond at a time, so that every deadline fires on time."""
        while self.now < until:
            self.now += 1
            late = [call for call in self.calls if call.outcome is None and self.now >= call.deadline]
            for call in sorted(late, key=lambda call: call.began):  # so that no turn begins at its call's deadline
                self._end(call, UNKNOWN if call.began else NOT_RUN)
                self._withdraw(call)
            for call in list(self.early):
                if call.early_until is not None and self.now >= call.early_until:
                    self._end(call, NOT_RUN)
                    self._withdraw(call)
            lost = self.cancel_lost_at is not None and self.now >= self.cancel_lost_at
            if lost or (self.granted and self.now >= self.cancels_at):
                self._cancel()
            if self.now >= self.lease_expires_at:
                self._lapse()

    def _withdraw(self, call: Call) -> None:
        """Dequeue an abandoned call, or cancel its turn."""
        if call in self.early:
            self.early.remove(call)
        for actor in list(self.actors.values()):
            if call in actor.waiting:
                actor.waiting.remove(call)
            if call in actor.inside:
                self._leave_turn(actor, call)

    def _cancel(self) -> None:
        """Cancel all running turns, leaving their outcomes unknown."""
        for actor in list(self.actors.values()):
            for call in list(actor.inside):
                self._end(call, UNKNOWN)
                self._leave_turn(actor, call)
        if not self.owner:
            self.actors = {}
            self._release_if_idle()

    def _lapse(self) -> None:
        """Drop all grants and activations after the lease expires."""
        self._cancel()
        for actor in self.actors.values():
            for call in actor.waiting:
                self._end(call, NOT_RUN)
        self.actors, self.granted, self.cancel_lost_at = {}, False, None


def TurnBased(host: Host) -> bool:
    """Check that calls run concurrently in an actor only if they belong to the same chain."""
    return all(
        len(actor.inside) <= 1 or all(call.chain and call.chain == actor.inside[0].chain for call in actor.inside)
        for actor in host.actors.values()
    )


def DefiniteOrUnknown(call: Call, ran: bool) -> bool:
    """Check that the reported outcome is consistent with whether the call ran."""
    return call.outcome is None or not ((ran and call.outcome == NOT_RUN) or (not ran and call.outcome == DONE))
