"""Projects the records of `message_runs` to lines of TraceDurableMessages.

The specification numbers a delayed message twice: by its sending, as the records do, and again when it becomes an
ordinary message. Its time is in whole seconds since the start of the run.
"""

from collections.abc import Iterable

from attrs import Factory, define

from harness.modelcheck.traces import Trace
from harness.traces.tracelines import UNKNOWN, Projection, Record

TIME_MAX_S = 200
"""Later than the end of any run."""


def project(records: list[Record], label: str) -> Trace:
    """Return the trace of a run."""
    view = _Projection()
    for record in records:
        view.dispatch(record.get("by", "take"), record)
    return Trace(label, view.lines)


@define
class _Projection(Projection):
    unconfirmed: int = 0
    """The last message of the sender's commit that has no response, or 0."""
    is_pipelined: bool = False
    activation: int | None = None
    """The receiver's, until it sends a commit that gets no response."""
    is_delayed: bool = False
    start_s: int = 0
    now_s: int = 0
    read: tuple[int, int] = (0, 0)
    """The place in `lines` and the time of the last read of due messages."""
    sent_read: tuple[int, int] = (0, 0)
    """The same when the sender's last commit was sent."""
    made: set[int] = Factory(set)
    released: dict[int, int] = Factory(dict)
    """The second number of each delayed message that has become an ordinary one."""

    def _take_Start(self, record: Record) -> None:
        self.is_delayed, self.start_s = record["is_delayed"], record["now_ms"] // 1000

    def _number(self, message: int) -> int:
        return self.released.get(message, UNKNOWN) if self.is_delayed else message

    def _number_all(self, messages: Iterable[int]) -> list[int]:
        return list(map(self._number, messages))

    def _to_seconds(self, time_ms: int) -> int:
        return min(time_ms // 1000 - self.start_s, TIME_MAX_S + 1)

    # ---- the sender and its host

    def _sender_Send(self, record: Record) -> None:
        self.sent_read = self.read
        if not self.is_delayed:
            self.unconfirmed = max(record["messages"], default=UNKNOWN)
            self._emit_line("Send", first=_get_first(record["messages"]), last=self.unconfirmed)

    def _sender_Arrive(self, record: Record) -> None:
        if not self.is_delayed:
            self._emit_line("StoreSend", last=max(record["messages"], default=UNKNOWN), rows=record["rows"])
            return
        delayed = {number: self._to_seconds(due_ms) for number, due_ms in record["delayed"].items()}
        for number in sorted(delayed.keys() - self.made):
            self.made.add(number)
            self._emit_line("SendDelayed", id=number, due=delayed[number])
        if record["messages"]:
            self._emit_sending_due(record["messages"])
        self._emit_line("HoldsDelayed", ids=set(delayed), alarm=self._to_seconds(record["alarm_ms"]))

    def _take_ReadDue(self, record: Record) -> None:
        self.read = len(self.lines), self._to_seconds(record["now_ms"])

    def _emit_sending_due(self, messages: list[int]) -> None:
        """A read gets its line only now, because one whose commit is not stored has no effect."""
        place, read_s = self.sent_read
        self.lines[place:place] = [*({"name": "Tick"} for _ in range(self.now_s, read_s)), {"name": "ReadDue"}]
        self.now_s = max(self.now_s, read_s)
        for message in messages:
            self.released[message] = len(self.released) + 1
        self._emit_line("SendDue", ids=messages)

    def _sender_Confirm(self, record: Record) -> None:
        if self.unconfirmed:
            self._settle(stored=record["event"] == "Confirm")

    _sender_Reject = _sender_Confirm

    def _take_ActivateSender(self, record: Record) -> None:
        if self.unconfirmed:  # what the activation has loaded is final
            self._settle(stored=record["sent"] >= self.unconfirmed)

    def _settle(self, *, stored: bool) -> None:
        self.unconfirmed = 0
        self._emit_line("Settle", stored=stored)

    def _take_Call(self, record: Record) -> None:
        if record["follows"]:
            self._emit_line("Offer", p=self._number(record["follows"]), m=self._number(record["m"]))
        else:
            self._emit_line("Call", m=self._number(record["m"]))

    def _take_DropMessage(self, record: Record) -> None:
        self._emit_line("DropMessage", m=self._number(record["m"]))

    # ---- the receiver

    def _take_ActivateReceiver(self, record: Record) -> None:
        self.activation, self.is_pipelined = record["activation"], record["is_pipelined"]
        self._emit_pipelined("Reactivate")

    def _emit_pipelined(self, name: str, **fields: object) -> None:
        if self.is_pipelined:
            self._emit_line(name, **fields)

    def _take_Begin(self, record: Record) -> None:
        if record["activation"] == self.activation:
            self._emit_pipelined("Admit", m=self._number(record["m"]))
            self._emit_pipelined("Begin", m=self._number(record["m"]))

    def _take_Fail(self, record: Record) -> None:
        if record["activation"] == self.activation:
            self._emit_pipelined("Fail", m=self._number(record["m"]))

    def _receiver_Send(self, record: Record) -> None:
        run = self._number_all(record["messages"])
        self._emit_line("Share" if self.is_pipelined else "Run", m=_get_first(run), run=run)

    def _receiver_Arrive(self, record: Record) -> None:
        run, received, rows = (self._number_all(record[name]) for name in ("messages", "received", "rows"))
        self._emit_line("StoreRun", m=_get_first(run), received=received, rows=set(rows))

    def _receiver_Confirm(self, record: Record) -> None:
        self._emit_pipelined(record["event"])

    _receiver_Reject = _receiver_Confirm

    def _receiver_End(self, _record: Record) -> None:
        self.activation = None


def _get_first(messages: list[int]) -> int:
    """Return the first message of a commit, or 0, which no step accepts."""
    return next(iter(messages), 0)
