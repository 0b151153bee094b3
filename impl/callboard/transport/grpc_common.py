"""What the gRPC server and client share."""

import asyncio
from typing import Any

import grpc.aio

from callboard.transport import Reason, Status
from callboard.util.addresses import parse_host_ports

HANDSHAKE_MS = 10_000
"""Timeout for the TLS and HTTP/2 handshakes."""
REASON_KEY, ADDRESSES_KEY = "callboard-reason", "callboard-addresses-bin"
"""Trailing metadata for `Status.reason` and the comma-separated `Status.addresses`."""

type Options = list[tuple[str, Any]]


def keepalive_options(idle_ms: int, timeout_ms: int) -> Options:
    """Return the options for HTTP/2 pings. Unlike TCP keepalives, they also pass through proxies."""
    return [
        ("grpc.keepalive_time_ms", idle_ms),
        ("grpc.keepalive_timeout_ms", timeout_ms),
        # This timeout detects a frozen peer, whose kernel still acknowledges TCP segments.
        ("grpc.http2.ping_timeout_ms", timeout_ms),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", 1000),
    ]


def is_task_cancelled() -> bool:
    """Return whether the current task itself was cancelled, as opposed to something it awaited."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


def encode_reason(status: Status) -> tuple[tuple[str, str | bytes], ...]:
    """Return the trailing metadata for the reason and addresses of a status."""
    if status.reason is None:
        return ()
    return (REASON_KEY, status.reason.value), (ADDRESSES_KEY, ",".join(status.addresses).encode())


def decode_reason(error: grpc.aio.AioRpcError) -> tuple[Reason | None, tuple[str, ...]]:
    """Return the reason and addresses in the trailing metadata. An unknown or malformed reason counts as none."""
    trailers: dict[Any, Any] = dict(iter(error.trailing_metadata() or ()))
    try:
        addresses = trailers.get(ADDRESSES_KEY, b"").decode()
        return Reason(trailers.get(REASON_KEY, "")), parse_host_ports(addresses) if addresses else ()
    except ValueError:
        return None, ()
