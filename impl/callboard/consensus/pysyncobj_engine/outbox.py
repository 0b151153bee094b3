"""Holds messages back until the journal is synced."""

from attrs import define, field

from callboard.consensus.pysyncobj_engine import codec


@define
class Outbox:
    """An ordered queue of messages waiting for the next journal sync."""

    held: list[tuple[str, codec.Message]] = field(factory=list)

    def add(self, peer_id: str, message: codec.Message) -> None:
        """Queue a message, coalescing consecutive successful acknowledgements to the same peer."""
        if self.held and isinstance(message, codec.Acknowledge):
            last_peer, last = self.held[-1]
            if last_peer == peer_id and isinstance(last, codec.Acknowledge) and _replaces(message, last):
                self.held[-1] = (peer_id, message)
                return
        self.held.append((peer_id, message))

    def take(self) -> list[tuple[str, codec.Message]]:
        """Remove and return all held messages."""
        held, self.held = self.held, []
        return held


def _replaces(new: codec.Acknowledge, old: codec.Acknowledge) -> bool:
    plain = old.success and new.success and not old.reset and not new.reset
    return plain and new.term == old.term and new.next_index >= old.next_index
