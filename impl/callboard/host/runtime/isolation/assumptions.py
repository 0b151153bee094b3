"""Checks that this Python behaves as isolation assumes.

Isolation counts references, and recognizes objects of asyncio and of the interpreter by private names. If a release of
Python changed one of them, nothing would raise: stray writes would only go unnoticed. So before a host starts, we try
each assumption on an example with a known answer. No event loop runs for that.
"""

import asyncio
import platform
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import closing
from contextvars import Context
from dataclasses import dataclass
from functools import cache
from types import MethodType
from typing import Any
from weakref import ref

from callboard.host.runtime.isolation.frames import find_generator, is_waiting_for_thread, list_variables
from callboard.host.runtime.isolation.references import can_reach, is_held_by_stranger, release_frames
from callboard.host.runtime.isolation.steps import find_stepped_task, get_awaited, get_wakeup
from callboard.util.validation import SettingError


@cache
def check_python() -> None:
    """Raise SettingError if isolation would not work on this Python."""
    if changed := [name for name, holds in _ASSUMPTIONS.items() if not _passes(holds)]:
        raise SettingError(
            f"callboard cannot isolate actors on {sys.implementation.name} {platform.python_version()}: its internals "
            f"have changed ({', '.join(changed)}); upgrade callboard, or use an earlier Python"
        )


def _passes(holds: Callable[[], bool]) -> bool:
    try:
        return holds()
    except AttributeError, LookupError, TypeError, ValueError:
        return False


@dataclass
class _Record:
    value: Any = None


class _Pause:
    def __await__(self) -> Any:
        yield


async def _keep(part: object) -> object:
    await _Pause()
    return part


def _is_held(holder: _Record, *leftovers: object) -> bool:
    return is_held_by_stranger(holder, list(leftovers), _Record(), [])


def _counts_references() -> bool:
    holder = _Record({"items": [_Record([])]})
    found = [_is_held(holder)]
    part = holder.value["items"][0].value
    found.append(_is_held(holder))
    with closing(_keep(part)) as work:
        del part
        work.send(None)
        found.append(_is_held(holder))
    found.append(_is_held(holder))
    return found == [False, True, True, False]


def _sees_into_finished_frames() -> bool:
    def fail(part: object) -> None:
        raise ZeroDivisionError(id(part))

    holder = _Record([_Record()])
    try:
        fail(holder.value[0])
    except ZeroDivisionError as error:
        found = [_is_held(holder), _is_held(holder, error)]
        release_frames(error)
        found.append(_is_held(holder))
    return found == [True, False, False]


def _frees_immediately() -> bool:
    return ref(_Record())() is None


def _sees_into_coroutines() -> bool:
    async def wait(work: Any) -> None:
        await work

    holder = _Record({"items": []})
    value = holder.value
    ways = (value.get, value.items(), value.keys(), value.values(), iter([value]), MethodType(id, value))
    with closing(wait(_keep(value))) as work, closing(asyncio.to_thread(int)) as thread:
        work.send(None)
        return is_waiting_for_thread(thread) and all(
            can_reach(variables, _Record(), holder) for variables in (list_variables(work), *([each] for each in ways))
        )


def _finds_generators() -> bool:
    async def generate() -> AsyncGenerator[None]:
        yield

    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(None, None)  # the running event loop must not adopt the example
    try:
        generator = generate()
        steps: tuple[Any, ...] = (anext(generator), anext(generator, None), generator.aclose())
    finally:
        sys.set_asyncgen_hooks(*hooks)
    found = [find_generator(each) for each in steps]
    for each in steps:
        each.close()
    return all(each is generator for each in found)


def _sees_tasks() -> bool:
    scheduled: list[object] = []
    with closing(asyncio.BaseEventLoop()) as loop, closing(_keep(None)) as work:
        loop.set_exception_handler(lambda *_: None)  # the task never runs
        vars(loop)["call_soon"] = lambda callback, **_: scheduled.append(callback)
        task = asyncio.Task(work, loop=loop, name="example", context=Context())
        steps = [find_stepped_task(each) for each in scheduled]
        scheduled.clear()
        future, context = loop.create_future(), Context()
        future.add_done_callback(print, context=context)
        return steps == [task] and get_awaited(task) is None and get_wakeup(future) == (print, context)


def _recognizes_eager_factories() -> bool:
    return asyncio.create_eager_task_factory(asyncio.Task).__code__ is asyncio.eager_task_factory.__code__


_ASSUMPTIONS: dict[str, Callable[[], bool]] = {
    "reference counts": lambda: _counts_references() and _frees_immediately(),
    "finished frames": _sees_into_finished_frames,
    "suspended coroutines": _sees_into_coroutines,
    "asynchronous generators": _finds_generators,
    "asyncio's tasks": _sees_tasks,
    "asyncio's eager tasks": _recognizes_eager_factories,
}
