"""Replicated state of one `barrier` namespace, for tests that drive the protocol without a server."""

from __future__ import annotations

from callboard.core.dapr.events import BatchCommitted, ProposeBatch, Started
from callboard.core.state import membership
from callboard.core.state.commands import Command, CommitBatch, CreateNamespace, Removal, Request, StartEpoch
from callboard.core.state.records import ReplicatedState
from callboard.core.state.sidecar_records import SidecarNamespace, SidecarRecord
from tests.support.log_entries import check_fits


class BarrierLog:
    """Commands commit one after the other, immediately. The first leader is leading from the beginning."""

    def __init__(self, namespace_name: str = "default") -> None:
        self.namespace_name = namespace_name
        self.state = ReplicatedState()
        self.start_epoch()
        self.apply(CreateNamespace(namespace_name))

    @property
    def namespace(self) -> SidecarNamespace:
        """As all that has committed leaves it."""
        return self.state.namespaces[self.namespace_name]

    @property
    def started(self) -> Started:
        """The first event of a new leader's protocol."""
        return Started(self.namespace.version, self.namespace.members)

    def apply(self, command: Command) -> None:
        """One more command commits.

        Raises:
            AssertionError: it is refused, or fits no log entry.
        """
        check_fits(command)
        self.state, result = membership.apply(self.state, self.state.applied_index + 1, Request(command))
        if not result.succeeded:
            raise AssertionError(f"{command} is refused: {result}")

    def commit(self, batch: ProposeBatch) -> BatchCommitted:
        """The batch of the leader commits. Raises AssertionError as `apply` does."""
        self.change(batch.upserts, batch.removals)
        return BatchCommitted(batch.batch_id, self.namespace.version, self.namespace.members)

    def change(self, upserts: tuple[SidecarRecord, ...], removals: tuple[Removal, ...]) -> SidecarNamespace:
        """Members change by somebody's batch. Raises AssertionError as `apply` does."""
        self.apply(CommitBatch(self.state.epoch, self.namespace_name, upserts, removals))
        return self.namespace

    def start_epoch(self) -> None:
        """A leader starts its epoch: an epoch of its own."""
        self.apply(StartEpoch("r1", str(self.state.epoch)))
