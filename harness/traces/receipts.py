"""Projects the records of `receipt_runs` to lines of TraceReceipts.

The specification has no time. So each key gets one more call, which stays open until the key's period ends and never
reaches a host. A sweep that comes earlier removes the receipt of an open call, which is no step of the specification.
"""

from attrs import Factory, define

from harness.modelcheck.traces import Line, Trace
from harness.traces.receipt_runs import CALLS
from harness.traces.tracelines import UNKNOWN, Projection, Record


def project(records: list[Record], label: str) -> Trace:
    """Return the trace of a run."""
    view = _Projection()
    for record in records:
        view.dispatch("take", record)
    calls = [view.calls[number] for number in sorted(view.calls)]
    keys = [*(call["k"] for call in calls), *range(1, CALLS + 1)]
    return Trace(label, view.lines, {"keys": keys, "arguments": [*(call["argument"] for call in calls), *[1] * CALLS]})


@define
class _Projection(Projection):
    calls: dict[int, Record] = Factory(dict)
    keys: dict[bytes, int] = Factory(dict)
    """By the name of the receipt."""
    refused: set[int] = Factory(set)
    """The calls whose last attempt has certainly stored nothing."""
    ended: set[int] = Factory(set)
    """The keys whose additional call has ended."""
    interrupted: dict[tuple[int, int], Line] = Factory(dict)
    """The lines of the runs that have saved halfway, by key and expiry."""

    def _take_Call(self, record: Record) -> None:
        self.calls[record["c"]] = record

    def _take_Send(self, record: Record) -> None:
        self.keys[record["receipt"]] = self.calls[record["c"]]["k"]
        if record["c"] in self.refused:  # the same request stands for this attempt too
            self.refused.remove(record["c"])
        else:
            self._emit_line("Send", c=record["c"])

    def _take_Refused(self, record: Record) -> None:
        self.refused.add(record["c"])

    def _take_Return(self, record: Record) -> None:
        if record["what"] != "unknown":
            self._emit_line("Reject" if record["what"] == "rejected" else "Repeat", c=record["c"])
        self._emit_line("Return", c=record["c"], what=record["what"])

    def _take_Activate(self, _record: Record) -> None:
        self._emit_line("Activate")

    def _take_Commit(self, record: Record) -> None:
        receipts = {self.keys.get(name, UNKNOWN): receipt for name, receipt in record["receipts"].items()}
        for key in sorted({*receipts, *(key for key, _ in record["runs"])}):
            effects = {argument for each, argument in record["runs"] if each == key}
            if (receipt := receipts.get(key, ("none", 0))) is None:
                self._emit_sweep(key, record["at_s"])
            else:
                answer, expires_ms = receipt
                self._emit_run(key, answer, expires_ms, effects)
        if record["deletes"]:
            self._emit_line("Delete", stored={self.keys.get(name, UNKNOWN) for name in record["stored"]})

    def _emit_run(self, key: int, answer: str, expires_ms: int, effects: set[int]) -> None:
        """A run is one step, at its first commit, with the answer of its last."""
        if not effects and (first := self.interrupted.pop((key, expires_ms), None)):
            first["answer"] = answer
            return
        self._emit_line("Run", k=key, answer=answer, effects=effects)
        if answer == "unknown":
            self.interrupted[key, expires_ms] = self.lines[-1]

    def _emit_sweep(self, key: int, at_s: float) -> None:
        calls = [call for call in self.calls.values() if call["k"] == key]
        for call in calls:
            if call["deadline_s"] <= at_s:
                self._emit_line("Deadline", c=call["c"])
        if calls and calls[0]["ends_s"] <= at_s and key not in self.ended:
            self.ended.add(key)
            self._emit_line("Send", c=CALLS + key)
            self._emit_line("Return", c=CALLS + key, what="unknown")
            self._emit_line("Deadline", c=CALLS + key)
        self._emit_line("Sweep", k=key)
