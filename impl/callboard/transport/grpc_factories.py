"""gRPC's functions that create servers and channels, without the interceptors of monitoring agents.

OpenTelemetry, Sentry and others replace these functions in `grpc.aio`. Their interceptors cannot wrap a stream that
uses `read` and `write`. The originals remain in gRPC's private modules, and the application keeps the replacements.
"""

from contextlib import suppress

from grpc.aio import insecure_channel, secure_channel, server  # noqa: TID251

with suppress(ImportError):  # if gRPC moves them, the public names still work without an agent
    from grpc.aio._channel import insecure_channel, secure_channel  # type: ignore[assignment]
    from grpc.aio._server import server

__all__ = ["insecure_channel", "secure_channel", "server"]
