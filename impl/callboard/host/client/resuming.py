"""Continues a subscription after the failures that pass by themselves: moves, crashes, overload and store outages."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from callboard.host.client.invoker import CLOSED
from callboard.host.client.proxy import check_stream
from callboard.host.common.errors import (
    ActorFailedError,
    BadCallError,
    CallError,
    NoSuchActorError,
    NotServedError,
    RetryLaterError,
    StoreError,
    StoreLimitError,
)
from callboard.util.logs import get_logger

log = get_logger(__name__)

PAUSE_S, PAUSE_MAX_S = 0.1, 2.0


def is_final(error: BaseException) -> bool:
    """Return whether making the same call again would fail in the same way. Provisional.

    That is the case if the call was invalid, it exceeded a limit of the store, or an actor's own code raised anything
    but `RetryLaterError`. Any other failure may pass. Unlike `CallError.retryable`, this does not say whether a
    repetition is safe.

    Args:
        error: The exception of a call or a subscription.
    """
    cause: BaseException | None = error
    while isinstance(cause, ActorFailedError):  # the actor may only have passed on the failure of a call or the store
        cause = cause.__cause__
    if type(cause) is StoreError:  # the store has rejected an invalid value; its subclasses name the other causes
        return True
    may_pass = isinstance(cause, CallError | StoreError | RetryLaterError)
    return not may_pass or isinstance(cause, BadCallError | StoreLimitError)


async def resubscribe[Result](subscribe: Callable[[], AsyncGenerator[Result]]) -> AsyncGenerator[Result]:
    """Read a subscription through moves, crashes, overload and store outages. Provisional.

    After such a failure, this pauses for 0.1 to 2 seconds and subscribes again, for as long as it takes. It does the
    same after a `NoSuchActorError`, and so waits for the actor. It ends when the method returns. If only the latest
    result matters, use `Client.watch` instead.

    Example:
        ```python
        async for update in resubscribe(lambda: chat.follow(position)):
            position = update.position
        ```

    Args:
        subscribe: Starts the subscription. It is called for each attempt, so it can pass the last position.

    Yields:
        The results of each attempt.

    Raises:
        CallError: The error `is_final`, or the client is closed.
        TypeError: `subscribe` is not a function that returns a stream.
    """
    if not callable(subscribe):
        raise TypeError(
            f"resubscribe takes a function, as in resubscribe(lambda: chat.follow(0)): got {subscribe!r:.80}"
        )
    loop, pause_s = asyncio.get_running_loop(), PAUSE_S
    while True:
        first_result_s = None
        try:
            async with aclosing(check_stream(subscribe(), "resubscribe")) as results:
                async for result in results:
                    if first_result_s is None:
                        first_result_s = loop.time()
                    yield result
        except NoSuchActorError:
            pass  # it is no failure to wait for an actor's first change
        except CallError as error:
            if is_final(error) or (isinstance(error, NotServedError) and str(error) == CLOSED):
                raise
            log.info("subscribing again", error=str(error))
        else:
            return
        # A result alone is no recovery, because a method may fail after the first one each time.
        if first_result_s is not None and loop.time() - first_result_s >= PAUSE_MAX_S:
            pause_s = PAUSE_S
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
