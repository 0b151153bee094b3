"""The limits of the placement service, its engines and its members that examples shrink."""

from tests.properties.limits.group import Group

GROUPS = (
    Group(
        ("etcd",),
        {
            "consensus.etcd_engine.engine.CALL_TIMEOUT_MS": (300, 1000),
            "consensus.etcd_engine.engine.RESIGN_TIMEOUT_MS": (10, 100),
            "consensus.etcd_engine.follower.LOAD_TIMEOUT_MS": (500, 2000),
            "consensus.etcd_engine.proposer.SEND_TIMEOUT_MS": (20, 100, 400),
        },
    ),
    Group(("handoff", "stalls", "eventual"), {"core.hosts.messages.ITEMS_MAX": (1, 2, 5)}),
)
RELATIONS: tuple[tuple[str, str], ...] = ()
