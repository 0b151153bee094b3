"""The `owned` decorator: placement for programs that have no actors. This API is provisional."""

import inspect
from collections.abc import Awaitable, Callable, Iterable
from typing import ClassVar, NoReturn, Unpack

from attrs import frozen

from callboard.host.actor.base import Actor, ActorContext
from callboard.host.common.invocation import CallOptions
from callboard.host.serialization.type_hints import get_signature
from callboard.util.validation import find_name_problem, find_number_problem

type KeyQuery = Callable[[], Awaitable[Iterable[str]] | Iterable[str]]


class OwnedKey:
    """The argument of an `owned` function. Pass it to a store's `fence_check` to guard an SQL transaction.

    Attributes:
        name: The key.
        fence: The fencing token. Each new owner has a higher one; a restart after an exception keeps it.
    """

    def __init__(self, context: ActorContext, is_held: Callable[[], bool]) -> None:
        self.name, self.fence = context.actor_id, context.fence
        self.namespace, self.actor_type, self.actor_id = context.namespace, context.actor_type, context.actor_id
        self._context = context
        self._is_held = is_held

    @property
    def held(self) -> bool:
        """Whether this process holds the key under a valid lease.

        The process can pause right after the check, so only the fencing token makes a write safe.
        """
        return self._is_held()

    @property
    def leaving(self) -> bool:
        """Whether the key is moving, lost or no longer listed. The function should then return."""
        return self._context.leaving

    def lease_remaining_ms(self) -> int:
        """Return how many milliseconds this process may still serve the key without a renewal; 0 if it is not `held`.

        If another process serves the key, give it this deadline, so that it stops even if this one freezes. A graceful
        move does not wait for the deadline, so the function must also stop that process before it returns.
        """
        return (self._context.lease_remaining_ms() or 0) if self.held else 0

    def actor[A: Actor](self, actor_class: type[A], actor_id: str, **options: Unpack[CallOptions]) -> A:
        """Return a reference to an actor on any host. Its calls are not fenced: pass `fence` if the actor needs it.

        Args:
            actor_class: The actor's class.
            actor_id: The actor's id.
            **options: See `CallOptions`.

        Raises:
            BadCallError: The id is invalid.
        """
        return self._context.actor(actor_class, actor_id, **options)

    async def wait_until_leaving(self) -> None:
        """Wait until `leaving` is true."""
        await self._context.wait_until_leaving()


@frozen
class OwnedFunction:
    """A function with the arguments of its `owned` decorator."""

    function: Callable[[OwnedKey], Awaitable[None]]
    keys: KeyQuery | tuple[str, ...]
    grace_ms: int
    refresh_ms: int


class KeyActor(Actor):
    """Base of the actor types that `owned` creates. Each key is one actor, without callable methods."""

    definition: ClassVar[OwnedFunction]

    def __init__(self, *arguments: object, **keywords: object) -> None:
        if arguments or keywords:  # hosts pass none
            self._reject_call()

    def __await__(self) -> NoReturn:
        self._reject_call()

    def _reject_call(self) -> NoReturn:
        raise TypeError(
            f"the function of @owned({type(self).__name__!r}) cannot be called directly: "
            "pass it in the `actors` of a Host or an ActorTestCluster, which runs it for each key"
        )


def owned(
    name: str,
    *,
    keys: Iterable[str] | Callable[[], Awaitable[Iterable[str]] | Iterable[str]],
    grace_ms: int = 5_000,
    refresh_ms: int = 5_000,
) -> Callable[[Callable[[OwnedKey], Awaitable[None]]], type[Actor]]:
    """Run an async function for each key, in the one process that owns the key. This API is provisional.

    When a key moves gracefully, its next owner starts only after the function has returned. On lease loss, the function
    is cancelled immediately. If it ignores cancellation for `RuntimeLimits.owned_cancel_ms`, the process exits. If it
    raises or returns while it still owns the key, it restarts with exponential backoff.

    Example:
        ```python
        @owned("Tenant", keys=list_tenants)
        async def serve_tenant(key: OwnedKey) -> None:
            async with connect(key.name):
                await key.wait_until_leaving()
        ```

    Args:
        name: The type name under which the keys are placed. It must differ from all actor types of the namespace.
        keys: A fixed list (of one key, for a singleton), or a function, usually async, that returns the current list.
            A host joins only after its first query has succeeded, so the query cannot use that host's client. If a
            later query fails or takes over 30 s, the last list stays in force. Invalid keys are logged and skipped.
        grace_ms: How long the function may continue after `key.leaving` becomes true, before it is cancelled. If the
            host is removed or drained automatically, the namespace's drain time also limits it.
        refresh_ms: The interval at which each host repeats the query.

    Returns:
        A decorator. Pass its result in the `actors` of a `Host` that has a `store` and policy `exclusive`.

    Raises:
        TypeError: An argument is invalid, or the decorated function is not `async def function(key)`.
    """
    numbers = find_number_problem("grace_ms", grace_ms, 0) or find_number_problem("refresh_ms", refresh_ms, 1)
    if problem := find_name_problem("name", name) or numbers:
        raise TypeError(problem)
    source = keys if callable(keys) and not inspect.isasyncgenfunction(keys) else collect_keys(keys)

    def decorate(function: Callable[[OwnedKey], Awaitable[None]]) -> type[Actor]:
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"@owned({name!r}) needs an async function, not {function!r:.80}")
        try:
            get_signature(function).bind("key")
        except TypeError:
            raise TypeError(f"the function of @owned({name!r}) must take one argument, the key") from None
        definition = OwnedFunction(function, source, grace_ms, refresh_ms)
        return type(name, (KeyActor,), {"definition": definition, "__module__": function.__module__})

    return decorate


def collect_keys(keys: object) -> tuple[str, ...]:
    """Return the keys as a tuple, without validating them.

    Raises:
        TypeError: `keys` is not iterable, or is a single string.
    """
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise TypeError(f"keys: expected a list of strings, got {keys!r:.80}")
    return tuple(keys)
