"""What both ends of a call stream agree on. One gRPC stream carries all calls from a process to a host.

`client/stream.py` is the caller's end, and `serving/stream.py` is the host's.

Each message carries the calls or replies that came together while the previous message was written. The host
acknowledges messages, and the caller stays at most `MESSAGES_AHEAD` ahead. A busy host therefore gets fewer and larger
messages, instead of a backlog in gRPC's buffers that it can neither see nor shed.
"""

EXCHANGE = "/callboard.actors.v1.Actors/Exchange"
CALLS_MAX = 20_000
"""The limit on concurrent calls per stream."""
BATCH_BYTES = 64 * 1024
"""Once a message reaches this size, further calls or replies go into the next one."""
FAILURE_BYTES_MAX = 512 * 1024
"""Allowance per message, on top of the payload, for a call chain or an exception with its traceback."""
TIMEOUT_MS_MAX = 2**32 - 1
"""The longest wait that a request can express, about 49 days."""
MESSAGES_AHEAD = 4


def compute_message_limit(payload_bytes_max: int) -> int:
    """Return the message size limit for a given payload limit."""
    return payload_bytes_max + FAILURE_BYTES_MAX + BATCH_BYTES
