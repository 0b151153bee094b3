"""The benchmark's actors as Restate's virtual objects, in an ASGI application."""

import os
from datetime import timedelta

import msgspec
import restate
from restate.serde import BytesSerde

from callboard.cli.dependent import exit_with_parent
from harness.benchmarks.durable.actors import KEEP_RECEIPTS, Basket, decode_basket

# By default, Restate keeps each call's journal for a day. callboard keeps none, so Restate should not pay for that.
counter = restate.VirtualObject("counter", journal_retention=timedelta(0), idempotency_retention=KEEP_RECEIPTS)
cart = restate.VirtualObject("cart", journal_retention=timedelta(0))


@counter.handler("add")
async def add_to_counter(context: restate.ObjectContext) -> int:
    """Increment and return the value."""
    value = (await context.get("value", type_hint=int) or 0) + 1
    context.set("value", value)
    return value


@counter.handler("count", kind="shared")
async def read_counter(context: restate.ObjectSharedContext) -> int:
    """Return the value."""
    return await context.get("value", type_hint=int) or 0


@cart.handler("add")
async def add_to_cart(context: restate.ObjectContext) -> int:
    """Add one item and return the total quantity."""
    stored = await context.get("basket", serde=BytesSerde())
    basket = decode_basket(stored) if stored else Basket()
    total = basket.add()
    context.set("basket", msgspec.msgpack.encode(basket), serde=BytesSerde())
    return total


@cart.handler("count", kind="shared")
async def read_cart(context: restate.ObjectSharedContext) -> int:
    """Return the total quantity."""
    stored = await context.get("basket", serde=BytesSerde())
    return decode_basket(stored).count() if stored else 0


def create_app() -> object:
    """Return the application. granian calls this in its worker process, which would otherwise survive a kill."""
    exit_with_parent(os.getppid())
    return restate.app([counter, cart])
