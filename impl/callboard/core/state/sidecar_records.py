"""Replicated records for Dapr sidecars and their namespaces."""

from attrs import Factory, frozen

from callboard.core.state.versions import Policy, Version


@frozen
class SidecarRecord:
    """A sidecar's description of itself. Two equal records need no new table.

    `actor_types` are sorted and without duplicates.
    """

    name: str
    app_id: str = ""
    actor_types: tuple[str, ...] = ()
    port: int = 0


@frozen
class SidecarMember:
    """A sidecar in the replicated state. `incarnation` is issued by the state machine and never used twice."""

    host: SidecarRecord
    incarnation: int

    @property
    def name(self) -> str:
        """The sidecar's host name."""
        return self.host.name


@frozen
class SidecarNamespace:
    """Members and table version of one namespace. `members` maps host name to member, sorted by name."""

    version: Version
    members: dict[str, SidecarMember] = Factory(dict)

    @property
    def policy(self) -> Policy:
        """The policy, which is always `barrier` for sidecars."""
        return Policy.BARRIER
