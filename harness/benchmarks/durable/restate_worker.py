"""The benchmark's actors as Restate's virtual objects, in an ASGI application."""

import os
from datetime import timedelta
from typing import Any

import msgspec
import restate
from restate.serde import BytesSerde

from callboard.cli.dependent import exit_with_parent
from harness.benchmarks.durable.actors import EVENT, KEEP_RECEIPTS, Basket, decode_basket

# By default, Restate keeps each call's journal for a day. callboard keeps none, so Restate should not pay for that.
counter = restate.VirtualObject("counter", journal_retention=timedelta(0), idempotency_retention=KEEP_RECEIPTS)
cart = restate.VirtualObject("cart", journal_retention=timedelta(0))
tickets = restate.VirtualObject("tickets", journal_retention=timedelta(0), idempotency_retention=KEEP_RECEIPTS)
event = restate.VirtualObject("event", journal_retention=timedelta(0))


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


@event.handler("hold")
async def hold(context: restate.ObjectContext, holder: str) -> int:
    """Hold the next seat for a cart, and return its number."""
    seat = (await context.get("held", type_hint=int) or 0) + 1
    context.set("held", seat)
    context.set(f"hold-{seat}", holder)
    return seat


@event.handler("sell")
async def sell(context: restate.ObjectContext, sale: dict[str, Any]) -> None:
    """Sell a seat, if this cart holds it."""
    entry = f"hold-{sale['seat']}"
    if await context.get(entry, type_hint=str) == sale["cart"]:
        context.clear(entry)
        context.set("sold", (await context.get("sold", type_hint=int) or 0) + 1)


@event.handler("read", kind="shared")
async def read_event(context: restate.ObjectSharedContext) -> dict[str, int]:
    """Return the fields of a `Hall`."""
    return {name: await context.get(name, type_hint=int) or 0 for name in ("held", "sold")}


@tickets.handler("add")
async def buy(context: restate.ObjectContext) -> int:
    """Hold a seat, and settle its sale by message. The journal makes the nested call safe without a key."""
    seat = await context.object_call(hold, EVENT, context.key())
    seats = [*(await context.get("seats", type_hint=list) or ()), seat]
    context.set("seats", seats)
    context.object_send(sell, EVENT, {"seat": seat, "cart": context.key()})
    return len(seats)


@tickets.handler("count", kind="shared")
async def read_tickets(context: restate.ObjectSharedContext) -> int:
    """Return the number of this cart's seats."""
    return len(await context.get("seats", type_hint=list) or ())


def create_app() -> object:
    """Return the application. granian calls this in its worker process, which would otherwise survive a kill."""
    exit_with_parent(os.getppid())
    return restate.app([counter, cart, tickets, event])
