"""Spans of calls and turns, by OpenTelemetry's conventions for RPC, if the application has set up a tracer provider.

A call and its turn are two spans of one trace, also between processes: the call carries its context.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from callboard.host.common.errors import ActorFailedError

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import SpanKind

    from callboard.host.actor.turn import Turn
    from callboard.host.common.invocation import Invocation

Result = TypeVar("Result")


def is_enabled() -> bool:
    """Whether the application has set up a tracer provider. Hosts and clients ask when they are made."""
    try:
        from opentelemetry import trace
    except ImportError:  # the package is an extra: 'callboard[telemetry]'
        return False
    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


async def trace_call(call: Invocation, attempts: Callable[[], Awaitable[Result]]) -> Result:
    """Make a call in a span of its own. The call carries the span's context, by which the turn continues the trace."""
    from opentelemetry import propagate
    from opentelemetry.trace import SpanKind

    async def with_context() -> Result:
        carrier: dict[str, str] = {}
        propagate.inject(carrier)
        call.trace_context = carrier
        return await attempts()

    return await _run_in_span(f"{call.actor_type}/{call.method}", SpanKind.CLIENT, None, with_context)


async def trace_turn(turn: Turn, work: Awaitable[Result]) -> Result:
    """Run the work of a turn in a span of its own. Timers and reminders begin a trace."""
    from opentelemetry import propagate
    from opentelemetry.context import Context
    from opentelemetry.trace import SpanKind

    async def run() -> Result:
        return await work

    parent = propagate.extract(turn.trace_context or {}, Context())
    return await _run_in_span(f"{turn.key.actor_type}/{turn.method}", SpanKind.SERVER, parent, run)


async def _run_in_span(
    name: str, kind: SpanKind, parent: Context | None, work: Callable[[], Awaitable[Result]]
) -> Result:
    from opentelemetry import trace

    attributes = {"rpc.system.name": "callboard", "rpc.method": name}
    with trace.get_tracer("callboard").start_as_current_span(name, parent, kind, attributes) as span:
        try:
            return await work()
        except BaseException as error:
            name = error.error_type if isinstance(error, ActorFailedError) else type(error).__qualname__
            span.set_attribute("error.type", name)
            raise
