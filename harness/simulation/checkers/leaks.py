"""Checks `NothingLeft`: processes release all per-call resources once no call is in flight.

The check walks the object graph of each host, router and replica, so it finds a leaked turn, lock or permit in any
attribute.
"""
# ruff: noqa: SLF001 - no application needs to know what is taken

import asyncio
import gc
from collections import deque
from collections.abc import Iterator

from callboard.host.actor.definition import ActorType
from callboard.host.client.stream import CallStream
from callboard.host.common.results import Sink
from callboard.host.common.stats import TypeStats
from callboard.host.execution.turn import Turn
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.reminders.delivery import ReminderDelivery
from callboard.host.serving.stream import ServerCallStream
from callboard.server.host_service import HostService
from callboard.server.hosts import relay
from callboard.server.proposer import Proposer
from callboard.testing.virtual_time import Process
from callboard.util.permits import Permits
from harness.checkers.violation import PropertyViolation
from harness.simulation.environment.world import IDLE_CHECK_MS, World
from harness.simulation.workloads.owned_keys import TYPE_NAME

SAMPLES, PAUSE_S = 100, 0.037
"""Timers, reminders and renewals hold resources briefly, so only what is held in every sample is a leak."""
FOLLOWED = ("callboard.host.", "callboard.server.")
"""Module prefixes that the object graph walk descends into."""
HELD_WHILE_CONNECTED = ("watches", "unsent relay bytes")
"""Permits that an idle cluster uses. The check compares their number with their users."""


async def check_nothing_left(world: World) -> None:
    """Raise `PropertyViolation` if a held resource or duplicate connection persists across all samples."""
    roots: dict[Process, object] = {
        **{each: each.host for each in world.living_hosts()},
        **{each: each.router for each in world.routers},
        **{each: each.replica for each in world.replicas.values() if each.alive and each.name not in world.lost},
    }
    left = {process: process.call(_find_leaks, world, root) for process, root in roots.items()}
    out = {each.node for each in world.living_hosts() if not each.may_serve()}  # these also watch the tables
    out |= {each.node for each in world.lives if each.frozen}  # a process that hangs for good closes nothing
    twice = [nodes for nodes in world.network.find_duplicate_connections() if nodes[0] not in out]
    for _ in range(SAMPLES):
        left = {process: taken for process, taken in left.items() if taken and process.alive}
        if not left and not twice:
            return
        await asyncio.sleep(PAUSE_S)
        twice = [nodes for nodes in world.network.find_duplicate_connections() if nodes in twice]
        for process, taken in left.items():
            left[process] = {
                key: taken[key] for key in process.call(_find_leaks, world, roots[process]) if key in taken
            }
    lines = [f"{process.name} keeps {what}" for process, taken in left.items() for _, what in taken.values()]
    lines += [f"{client} keeps several connections to {server}" for client, server in twice]
    if lines:
        raise PropertyViolation("NothingLeft", f"no call is open, but {lines[0]}")


def _find_leaks(world: World, root: object) -> dict[int, tuple[object, str]]:
    """Return (object, description) for each resource that a process currently holds, by object id."""
    now_ms = world.loop.now_ms()
    return {id(each): (each, what) for each in _iter_reachable(root) if (what := _describe_leak(each, now_ms))}


def _iter_reachable(root: object) -> Iterator[object]:
    seen, waiting = {id(root)}, [root]
    while waiting:
        for each in gc.get_referents(waiting.pop()):
            if id(each) in seen or isinstance(each, ActorType):
                continue
            seen.add(id(each))
            if isinstance(each, dict | list | set | tuple | deque):
                waiting.append(each)
            elif type(each).__module__.startswith(FOLLOWED):
                waiting.append(each)
                yield each
            elif isinstance(each, asyncio.Lock | Permits):
                yield each


def _describe_leak(each: object, now_ms: int) -> str:
    match each:
        case Turn() | Activation() if each.key.actor_type == TYPE_NAME:  # owned keys run without calls
            return ""
        case Turn():
            return f"the turn {each.name}"
        case Activation() if now_ms - each.last_used_ms > each.kind.actor_class.idle_timeout_ms + IDLE_CHECK_MS:
            return f"the idle activation {each.name}"
        case Sink():
            return "a stream of results"
        case asyncio.Lock() if each.locked():
            return "a lock"
        case Permits() if each.held and each.name not in HELD_WHILE_CONNECTED:
            return f"{each.held} permits for {each.name}"
        case HostService() if each._watch_permits.held > sum(
            one.watchers for one in each.table_streams._watched.values()
        ):
            return "permits for watches that have ended"
        case TypeStats() if each.waiting:
            return f"{each.waiting} mailbox entries"
        case CallStream() if each._waiting:
            return f"{len(each._waiting)} calls to another host"
        case ServerCallStream() if each._running:
            return "calls of another process"
        case ReminderDelivery() if any(each.count_running()):
            return "deliveries of reminders"
        case Proposer() if each._unanswered:
            return f"{len(each._unanswered)} proposals"
        case relay._Writer() if each._waiting_bytes.held and not each._waiting:
            return f"{each._waiting_bytes.held} bytes reserved for relay messages that were already sent"
    return ""
