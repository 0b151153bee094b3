"""Tests sidecar message validation: status codes, error messages, check order and limits."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.dapr.checks import Rejection, SidecarMessage, check_message, find_first_message_problem, report_of
from callboard.core.dapr.events import ACKNOWLEDGED_PHASE, HostOperation, SidecarReport
from callboard.core.state.commands import encoded_bytes
from callboard.core.state.sidecar_membership import find_sidecar_problem
from callboard.core.state.sidecar_records import SidecarRecord

GOOD = SidecarMessage(
    name="10.0.0.1:50002",
    app_id="shop",
    namespace="prod",
    actor_types=("Cart", "Order"),
    operation=HostOperation.REPORT,
)
OWN = "prod", "shop"


def get_rejection(message: SidecarMessage, certified: tuple[str, str] | None = None) -> tuple[str, str]:
    rejection = check_message(message, certified)
    assert rejection is not None
    return rejection.status, rejection.text


def test_valid_sidecar_messages_are_accepted() -> None:
    assert check_message(GOOD, None) is None
    assert check_message(GOOD, OWN) is None
    assert find_first_message_problem(GOOD) is None
    acknowledgement = SidecarMessage(app_id="shop", namespace="prod", operation=HostOperation.LOCK, version=3)
    assert check_message(acknowledgement, OWN) is None
    heartbeat = evolve(GOOD, operation=HostOperation.UNKNOWN)
    assert check_message(heartbeat, None) is None
    assert check_message(evolve(GOOD, version=3), None) is None
    assert check_message(evolve(GOOD, actor_types=()), None) is None
    assert check_message(evolve(GOOD, actor_types=(), name=""), None) is None


@pytest.mark.parametrize(
    ("message", "status", "text"),
    [
        (
            evolve(GOOD, operation=0, version=1),
            "INVALID_ARGUMENT",
            "both operation and version must be set or both must be unset",
        ),
        (evolve(GOOD, app_id=""), "INVALID_ARGUMENT", "host ID and namespace must be provided"),
        (evolve(GOOD, namespace=""), "INVALID_ARGUMENT", "host ID and namespace must be provided"),
        (
            evolve(GOOD, name=""),
            "INVALID_ARGUMENT",
            "host name must be provided so that other sidecars can reach its actors",
        ),
        (evolve(GOOD, operation=5), "INVALID_ARGUMENT", "unknown host operation 5"),
        (evolve(GOOD, operation=-1), "INVALID_ARGUMENT", "unknown host operation -1"),
        (
            evolve(GOOD, operation=3),
            "INVALID_ARGUMENT",
            "operation UPDATE acknowledges an order and must have its version",
        ),
        (evolve(GOOD, name="n" * 256), "INVALID_ARGUMENT", "host name has 256 characters; the limit is 255"),
        (evolve(GOOD, name="a\x1b[2J"), "INVALID_ARGUMENT", r"host name 'a\x1b[2J' has control characters"),
        (evolve(GOOD, namespace="a\u202e"), "INVALID_ARGUMENT", r"namespace 'a\u202e' has control characters"),
        (evolve(GOOD, actor_types=("a\nb",)), "INVALID_ARGUMENT", r"actor type 'a\nb' has control characters"),
        (evolve(GOOD, app_id="i" * 256), "INVALID_ARGUMENT", "host ID has 256 characters; the limit is 255"),
        (
            evolve(GOOD, namespace="", operation=HostOperation.UNKNOWN),
            "FAILED_PRECONDITION",
            "this sidecar reports no namespace, so it probably predates Dapr 1.14; upgrade to 1.16 to 1.19",
        ),
        (evolve(GOOD, namespace="n" * 256), "INVALID_ARGUMENT", "namespace has 256 characters; the limit is 255"),
        (evolve(GOOD, port=-1), "INVALID_ARGUMENT", "port -1 is not between 0 and 65535"),
        (evolve(GOOD, port=65536), "INVALID_ARGUMENT", "port 65536 is not between 0 and 65535"),
        (
            evolve(GOOD, actor_types=tuple(f"T{number}" for number in range(10_000))),
            "INVALID_ARGUMENT",
            "host 10.0.0.1:50002 has 10000 actor types; the limit is 1000",
        ),
        (
            evolve(GOOD, actor_types=("t" * 256,)),
            "INVALID_ARGUMENT",
            "an actor type of host 10.0.0.1:50002 has 256 characters; it must have 1 to 255",
        ),
        (
            evolve(GOOD, actor_types=("",)),
            "INVALID_ARGUMENT",
            "an actor type of host 10.0.0.1:50002 has 0 characters; it must have 1 to 255",
        ),
        (
            evolve(GOOD, actor_types=tuple(f"{number}".rjust(250, "x") for number in range(200))),
            "INVALID_ARGUMENT",
            "host 10.0.0.1:50002 and its actor types take 50454 bytes; the limit is 32768",
        ),
    ],
)
def test_invalid_sidecar_messages_are_rejected_with_a_reason(message: SidecarMessage, status: str, text: str) -> None:
    assert get_rejection(message) == (status, text)


def test_certificate_identity_is_checked() -> None:
    assert get_rejection(GOOD, ("prod", "till")) == (
        "PERMISSION_DENIED",
        "provided app ID shop doesn't match the one in the SPIFFE ID (till)",
    )
    assert get_rejection(GOOD, ("test", "shop")) == (
        "PERMISSION_DENIED",
        "provided client namespace prod doesn't match the one in the SPIFFE ID (test)",
    )
    for length, end in ((255, ""), (256, "...")):
        assert f"app ID {'i' * 255}{end} doesn't" in get_rejection(evolve(GOOD, app_id="i" * length), OWN)[1]


def test_sidecar_message_is_validated_in_a_fixed_order() -> None:
    everything = SidecarMessage(version=1, actor_types=("dapr.internal.x",))
    assert "both operation and version" in get_rejection(everything, OWN)[1]
    assert "must be provided" in get_rejection(evolve(everything, version=None), OWN)[1]
    other = evolve(everything, version=None, app_id="till", namespace="test")
    assert "app ID till" in get_rejection(other, OWN)[1]
    assert "client namespace test" in get_rejection(evolve(other, app_id="shop"), OWN)[1]
    assert "entity dapr.internal.x" in get_rejection(evolve(other, app_id="shop", namespace="prod"), OWN)[1]


@pytest.mark.parametrize(
    "actor_type",
    ["dapr.internal.prod.shop", "dapr.internal.prod.shop.workflow", "dapr.internals", "dapr", "Dapr.internal"],
)
def test_sidecar_may_host_internal_actor_types_of_its_own_app(actor_type: str) -> None:
    assert check_message(evolve(GOOD, actor_types=("Cart", actor_type)), None) is None


@pytest.mark.parametrize(
    "actor_type",
    [
        "dapr.internal",
        "dapr.internal.",
        "dapr.internal.prod",
        "dapr.internal.prod.till",
        "dapr.internal.prod.shopping",
        "dapr.internal.test.shop.workflow",
    ],
)
def test_internal_actor_types_of_other_apps_are_rejected(actor_type: str) -> None:
    assert get_rejection(evolve(GOOD, actor_types=("Cart", actor_type))) == (
        "PERMISSION_DENIED",
        f"entity {actor_type} is not allowed for app ID shop in namespace prod",
    )


def test_acknowledgement_as_first_message_is_rejected() -> None:
    assert find_first_message_problem(evolve(GOOD, operation=HostOperation.UNLOCK, version=1)) == Rejection(
        "INVALID_ARGUMENT", "the first message must be a report, not the acknowledgement UNLOCK"
    )


def test_reports_have_sorted_types() -> None:
    message = evolve(GOOD, actor_types=("b", "a", "b"), port=7, version=2)
    expected = SidecarReport("10.0.0.1:50002", "shop", ("a", "b"), 7, HostOperation.REPORT, 2)
    assert report_of(message) == expected


@pytest.mark.slow
@given(
    st.builds(
        SidecarMessage,
        name=st.text(min_size=1, max_size=300),
        app_id=st.text(max_size=300),
        namespace=st.text(max_size=300),
        actor_types=st.lists(st.text(max_size=300), max_size=5).map(tuple),
        port=st.integers(-(1 << 63), (1 << 63) - 1),
        operation=st.integers(-(1 << 31), (1 << 31) - 1) | st.integers(0, 4),
        version=st.none() | st.integers(0, (1 << 64) - 1),
    )
)
def test_validated_sidecar_report_is_accepted_by_replicated_state(message: SidecarMessage) -> None:
    # Acknowledgements are skipped, because the leader uses only their version.
    if message.operation not in ACKNOWLEDGED_PHASE and check_message(message, None) is None:
        report = report_of(message)
        host = SidecarRecord(report.name, report.app_id, report.actor_types, report.port)
        assert not report.actor_types or find_sidecar_problem(host) is None


@pytest.mark.parametrize(
    "message",
    [
        evolve(GOOD, name="n" * 255),
        evolve(GOOD, app_id="i" * 255, namespace="n" * 255),
        evolve(GOOD, port=0),
        evolve(GOOD, port=65535),
        evolve(GOOD, actor_types=tuple(f"T{number}" for number in range(1000))),
        evolve(GOOD, actor_types=("t" * 255, "t")),
        evolve(GOOD, actor_types=(*(f"{number}".rjust(250, "x") for number in range(128)), "x" * 250, "x" * 4)),
    ],
)
def test_messages_at_the_limits_pass(message: SidecarMessage) -> None:
    assert check_message(message, None) is None


def test_one_byte_beyond_the_largest_record_is_rejected() -> None:
    types = tuple(f"{number}".rjust(250, "x") for number in range(129))
    size = encoded_bytes(SidecarRecord("10.0.0.1:500021", GOOD.app_id, (*types, "y" * 32), GOOD.port))
    fitting = evolve(GOOD, name="10.0.0.1:500021", actor_types=(*types, "y" * (32 + 32768 - size)))
    assert check_message(fitting, None) is None
    beyond = evolve(fitting, name=fitting.name + "2")
    assert "take 32769 bytes; the limit is 32768" in get_rejection(beyond)[1]
