"""Timeouts, retry delays and size limits of calls."""

from __future__ import annotations

from collections.abc import Mapping

from attrs import field, frozen

from callboard.host.common.invocation import PAYLOAD_BYTES_MAX
from callboard.host.common.validation import check_numbers, check_texts

PAYLOAD_BYTES_LIMIT = 1024 * 1024 * 1024
"""The largest `CallSettings.payload_bytes_max`: gRPC has 32 bits for the size of a message."""


@frozen
class CallSettings:
    """How a process calls actors.

    `timeout_ms`: of a call whose reference has none. `pause_ms`: before the client retries a call that no host
    served; doubled up to `pause_max_ms`. `payload_bytes_max`: of the arguments of a call that this process sends or
    accepts, and of a result that it accepts. `dial`: by a host's address in the tables, another one to dial it at
    (proxies, address translation).
    """

    timeout_ms: int = 10_000
    pause_ms: int = 20
    pause_max_ms: int = 500
    payload_bytes_max: int = PAYLOAD_BYTES_MAX
    dial: Mapping[str, str] = field(factory=dict)

    def __attrs_post_init__(self) -> None:
        check_numbers(self, above_0=("timeout_ms", "pause_ms", "pause_max_ms", "payload_bytes_max"))
        if self.payload_bytes_max > PAYLOAD_BYTES_LIMIT:
            raise ValueError(f"payload_bytes_max: {self.payload_bytes_max} is above {PAYLOAD_BYTES_LIMIT}")
        check_texts("dial", self.dial)
