"""Projects the records of `message_runs` to lines of TraceDurableMessages."""

from attrs import define

from harness.modelcheck.traces import Trace
from harness.traces.tracelines import Projection, Record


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

    # ---- the sender and its host

    def _sender_Send(self, record: Record) -> None:
        self.unconfirmed = record["messages"][-1]
        self._emit_line("Send", first=record["messages"][0], last=self.unconfirmed)

    def _sender_Arrive(self, record: Record) -> None:
        self._emit_line("StoreSend", last=record["messages"][-1], rows=record["rows"])

    def _sender_Confirm(self, record: Record) -> None:
        self._settle(stored=record["event"] == "Confirm")

    _sender_Reject = _sender_Confirm

    def _take_ActivateSender(self, record: Record) -> None:
        if self.unconfirmed:  # what the activation has loaded is final
            self._settle(stored=record["sent"] >= self.unconfirmed)

    def _settle(self, *, stored: bool) -> None:
        self.unconfirmed = 0
        self._emit_line("Settle", stored=stored)

    def _take_Call(self, record: Record) -> None:
        self._emit_line("Offer" if record["follows"] else "Call", p=record["follows"], m=record["m"])

    def _take_DropMessage(self, record: Record) -> None:
        self._emit_line("DropMessage", m=record["m"])

    # ---- the receiver

    def _take_ActivateReceiver(self, record: Record) -> None:
        self.activation, self.is_pipelined = record["activation"], record["is_pipelined"]
        self._emit_pipelined("Reactivate")

    def _emit_pipelined(self, name: str, **fields: object) -> None:
        if self.is_pipelined:
            self._emit_line(name, **fields)

    def _take_Begin(self, record: Record) -> None:
        if record["activation"] == self.activation:
            self._emit_pipelined("Admit", m=record["m"])
            self._emit_pipelined("Begin", m=record["m"])

    def _take_Fail(self, record: Record) -> None:
        if record["activation"] == self.activation:
            self._emit_pipelined("Fail", m=record["m"])

    def _receiver_Send(self, record: Record) -> None:
        self._emit_line("Share" if self.is_pipelined else "Run", m=_get_first(record), run=record["messages"])

    def _receiver_Arrive(self, record: Record) -> None:
        self._emit_line("StoreRun", m=_get_first(record), received=record["received"], rows=record["rows"])

    def _receiver_Confirm(self, record: Record) -> None:
        self._emit_pipelined(record["event"])

    _receiver_Reject = _receiver_Confirm

    def _receiver_End(self, _record: Record) -> None:
        self.activation = None


def _get_first(record: Record) -> int:
    """Return the first message of a receiver's commit, or 0, which no step accepts."""
    return int(next(iter(record["messages"]), 0))
