"""Looks into suspended coroutines: whose code they run, and what their variables refer to."""

import asyncio
import gc
from collections.abc import Iterator
from inspect import AGEN_CREATED, CORO_CREATED, getasyncgenstate, getcoroutinestate
from types import AsyncGeneratorType, CoroutineType, FrameType
from typing import Any


def is_application_frame(frame: FrameType, actor: object) -> bool:
    """Return whether a frame runs the application's own code, and not a library's."""
    package, path = frame.f_globals.get("__name__", "").partition(".")[0], frame.f_code.co_filename
    is_library = package in ("asyncio", "callboard") or "site-packages" in path or "dist-packages" in path
    return not is_library or package == type(actor).__module__.partition(".")[0]


def list_variables(work: Any) -> list[Any]:
    """Return what a suspended coroutine refers to, with those that it awaits or has yet to start."""
    frames = (frame for frame in walk_frames(work) if frame.f_generator is not None)
    found = gc.get_referents(*(frame.f_generator for frame in frames))
    return found + [value for each in found if _is_yet_to_start(each) for value in list_variables(each)]


def _is_yet_to_start(work: Any) -> bool:
    if type(work) is CoroutineType:
        return getcoroutinestate(work) == CORO_CREATED
    return (generator := find_generator(work)) is not None and getasyncgenstate(generator) == AGEN_CREATED


def find_generator(work: Any) -> AsyncGeneratorType[Any, Any] | None:
    """Return an asynchronous generator, given itself or a result of `anext`, which has no attribute for it."""
    while type(work).__name__ in ("anext_awaitable", "async_generator_asend", "async_generator_athrow"):
        work = gc.get_referents(work)[0]
    return work if type(work) is AsyncGeneratorType else None


def is_waiting_for_thread(work: Any) -> bool:
    """Return whether a coroutine is suspended in `asyncio.to_thread`, or is about to begin there."""
    return any(frame.f_code is asyncio.to_thread.__code__ for frame in walk_frames(work))


def walk_frames(awaited: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of those that it awaits."""
    while awaited is not None:
        if hasattr(awaited, "cr_frame"):  # a coroutine, or the proxy of one
            frame, awaited = awaited.cr_frame, awaited.cr_await
        elif isinstance(awaited, AsyncGeneratorType):
            frame, awaited = awaited.ag_frame, awaited.ag_await
        else:
            frame, awaited = None, find_generator(awaited)
        if frame is not None:
            yield frame
