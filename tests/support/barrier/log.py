"""Replicated state of one `barrier` namespace, for tests that drive the protocol without a server."""

from callboard.core.dapr.events import BatchCommitted, ProposeBatch, Started
from callboard.core.state import membership
from callboard.core.state.commands import Command, CommitBatch, CreateNamespace, Removal, Request, StartEpoch
from callboard.core.state.records import ReplicatedState
from callboard.core.state.sidecar_records import SidecarNamespace, SidecarRecord
from tests.support.log_entries import check_fits


class BarrierLog:
    """A log that commits each command immediately. It starts with a leader and an empty namespace."""

    def __init__(self, namespace_name: str = "default") -> None:
        self.namespace_name = namespace_name
        self.state = ReplicatedState()
        self.start_epoch()
        self.apply(CreateNamespace(namespace_name))

    @property
    def namespace(self) -> SidecarNamespace:
        """The namespace after all committed commands."""
        return self.state.namespaces[self.namespace_name]

    @property
    def started(self) -> Started:
        """The first event of a new leader's protocol."""
        return Started(self.namespace.version, self.namespace.members)

    def apply(self, command: Command) -> None:
        """Commit a command. Raises AssertionError if it is rejected or too large for a log entry."""
        check_fits(command)
        self.state, result = membership.apply(self.state, self.state.applied_index + 1, Request(command))
        if not result.succeeded:
            raise AssertionError(f"{command} was rejected: {result}")

    def commit(self, batch: ProposeBatch) -> BatchCommitted:
        """Commit a batch that the leader proposed, and return the event that confirms it."""
        self.change(batch.upserts, batch.removals)
        return BatchCommitted(batch.batch_id, self.namespace.version, self.namespace.members)

    def change(self, upserts: tuple[SidecarRecord, ...], removals: tuple[Removal, ...]) -> SidecarNamespace:
        """Commit a membership change, and return the updated namespace."""
        self.apply(CommitBatch(self.state.epoch, self.namespace_name, upserts, removals))
        return self.namespace

    def start_epoch(self) -> None:
        """Start the epoch of a new leader."""
        self.apply(StartEpoch("r1", str(self.state.epoch)))
