"""The turns of an activation that have started, and have not ended."""

from weakref import WeakSet

from attrs import define, field

from callboard.host.execution.turn import Cancelled, Turn, get_current_turn


@define(eq=False, weakref_slot=False)
class RunningTurns:
    """The turns that one actor is running. Only `TurnExecutor` changes it.

    Invariant: `running` is set while `serial` has a turn. Meanwhile no turn starts from the mailbox, unless
    `may_start_next`, or `running` encloses a batch (`TurnBased`).
    """

    running: Turn | None = None
    """The turn that holds the actor. It may have ended, while its reentrant calls go on."""
    serial: dict[Turn, None] = field(factory=dict)
    """That turn, with its reentrant calls or with the pipelined turns before it. Ordered, so that simulations cancel
    them deterministically."""
    may_start_next: bool = False
    """The methods of all `serial` turns have ended, so another pipelined turn may begin."""
    interleaved: dict[Turn, bool] = field(factory=dict)
    """The interleaving turns, each with whether it streams."""
    _late: WeakSet[Turn] | None = None

    @property
    def busy_with(self) -> Turn | None:
        """The turn that deactivation must wait for: `running`, else the oldest non-streaming interleaved turn."""
        return self.running or next((turn for turn, streams in self.interleaved.items() if not streams), None)

    def list_all(self) -> list[Turn]:
        """Return the serial turns, and then the interleaving ones."""
        return [*self.serial, *self.interleaved]

    def has_others(self) -> bool:
        """Return whether any turn other than the current task's is running.

        Interleaved streams do not count, as they may never end. Nor do unstarted turns, which may still be shed.
        """
        interleaved = (turn for turn, streams in self.interleaved.items() if not streams)
        present = get_current_turn()
        return any(turn.began and turn is not present for turn in (*self.serial, *interleaved))

    def is_late(self, turn: Turn) -> bool:
        """Return whether a turn started in a closing activation that was only waiting for interleaved calls."""
        return self._late is not None and turn in self._late

    def record_start_while_closing(self, turn: Turn) -> None:
        """Decide whether a turn that is about to start `is_late`."""
        if self.running is None or self.is_late(self.running):
            self._late = self._late or WeakSet()
            self._late.add(turn)

    def cancel(self, why: Cancelled = Cancelled.BY_HOST) -> int:
        """Cancel all turns, and return how many there were."""
        turns = self.list_all()
        for turn in turns:
            turn.cancel(why)
        return len(turns)
