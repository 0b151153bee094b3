"""Typed references to actors, which turn method calls into encoded invocations."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from callboard.host.actor.definition import ActorType, Method
from callboard.host.actor.forwarding import retain_unknown_fields
from callboard.host.common.errors import ActorFailedError, ResultError
from callboard.host.common.invocation import CallOptions
from callboard.host.common.results import Results

Invoke = Callable[[str, str, str, bytes, CallOptions, Results | None], Coroutine[Any, Any, bytes]]
"""Makes a call, given actor type, actor id, method, encoded arguments, options, and a buffer for streamed results."""


class ActorProxy:
    """Stands for an actor. `Client.actor` makes a subclass for each actor type, whose methods make calls.

    Its own attributes begin with two underscores: Python gives them names that no method of an actor has.
    """

    __kind: ActorType
    __target: tuple[Invoke, str, str, CallOptions]

    def __init_subclass__(cls, kind: ActorType) -> None:
        """Give the class a method for each of the actor's. It has the name of that one, by which Python warns if an
        `await` was forgotten."""
        cls.__kind = kind
        for name, called in kind.methods.items():
            makes_call = cls.__make_streaming_method(called) if called.streams else cls.__make_unary_method(called)
            setattr(cls, name, functools.wraps(called.function)(makes_call))

    def __init__(self, invoke: Invoke, actor_id: str, options: CallOptions) -> None:
        """`options` must include a timeout."""
        self.__dict__["_ActorProxy__target"] = invoke, self.__kind.name, actor_id, options  # without `__setattr__`

    def __setattr__(self, name: str, value: object) -> None:
        """Refuse an assignment, which would not reach the actor. A test may replace a method."""
        if name not in self.__kind.methods:
            raise AttributeError(f"a reference cannot set {self.__kind.name}.{name}: callers need a @method for that")
        super().__setattr__(name, value)

    def __getattr__(self, name: str) -> Any:
        """Say what is wrong with a name that is no method of the actor."""
        if name.startswith("__"):  # modules such as copy look for them, also before there are other attributes
            raise AttributeError(name)
        if hasattr(self.__kind.actor_class, name):
            if not callable(getattr(self.__kind.actor_class, name)):
                raise AttributeError(f"{self.__kind.name}.{name} is no method: callers need a @method that returns it")
            is_hidden = getattr(getattr(self.__kind.actor_class, name), "__name__", name) != name
            why = "its decorator needs functools.wraps" if is_hidden else "only the actor itself can use it"
            raise AttributeError(f"{self.__kind.name}.{name} has no @method: {why}")
        raise AttributeError(f"actor type {self.__kind.name} has no method {name!r}")

    def __deepcopy__(self, _memo: object) -> ActorProxy:
        """The same reference: it does not change, and `dataclasses.asdict` copies what it finds."""
        return self

    def __dir__(self) -> list[str]:
        """The actor's methods: Python completes names by them, and says which one was meant by a wrong one."""
        return list(self.__kind.methods)

    @staticmethod
    def __make_unary_method(called: Method) -> Callable[..., Any]:
        async def call(self: ActorProxy, /, *arguments: Any, **keywords: Any) -> Any:
            payload = called.encode_arguments(arguments, keywords)
            invoke, actor_type, actor_id, options = self.__target
            return _decode_result(called, await invoke(actor_type, actor_id, called.name, payload, options, None))

        return call

    @staticmethod
    def __make_streaming_method(called: Method) -> Callable[..., Any]:
        """The call ends with the last result, or when the reader stops."""

        async def call(self: ActorProxy, /, *arguments: Any, **keywords: Any) -> AsyncIterator[Any]:
            payload = called.encode_arguments(arguments, keywords)
            invoke, actor_type, actor_id, options = self.__target
            results = Results(options["timeout_ms"] or 0)
            call = asyncio.ensure_future(invoke(actor_type, actor_id, called.name, payload, options, results))
            call.add_done_callback(lambda _: results.end())
            try:
                while (result := await results.take()) is not None:
                    yield _decode_result(called, result)
                await call
            finally:
                call.cancel()
                await asyncio.gather(call, return_exceptions=True)

        return call

    def __repr__(self) -> str:
        _, actor_type, actor_id, _ = self.__target
        return f"<reference to actor {actor_type}/{actor_id}>"


def _decode_result(called: Method, result: bytes) -> Any:
    """Raises ActorFailedError if the result does not fit the annotation, which may be another one in the host."""
    try:
        value = called.decode_result(result)
    except ResultError as error:
        raise ActorFailedError(type(error).__name__, str(error)) from error
    if called.result.has_objects:
        retain_unknown_fields(value, result, called.result)
    return value
