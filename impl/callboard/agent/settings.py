"""The settings of an agent."""

from collections.abc import Mapping

from attrs import field, frozen

from callboard.core.state.slot_records import WEIGHT_DEFAULT


@frozen(kw_only=True)
class AgentSettings:
    """What an agent joins, and how it describes its service.

    Attributes:
        cluster: The replica addresses.
        namespace: The service's namespace.
        shards: The namespace's number of shards. An agent that only routes may leave it 0.
        name: Unique in the namespace. Shards return to it after a restart.
        address: The HOST:PORT at which routers reach the service. Empty if the agent only routes.
        weight: Its share of the shards, relative to the other agents' weights.
        labels: Let operators select agents.
        hands_off: Whether it leaves the namespace when its service stops. Otherwise, its shards wait for its name
            until the failure timeout.
    """

    cluster: tuple[str, ...]
    namespace: str
    shards: int
    name: str = ""
    address: str = ""
    weight: int = WEIGHT_DEFAULT
    labels: Mapping[str, str] = field(factory=dict)
    hands_off: bool = True
