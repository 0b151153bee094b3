"""`SyncRouter` runs a router or a host in a thread, for programs without an event loop: scripts, Flask, Django."""

import asyncio
import atexit
import concurrent.futures.thread  # registers its end at the exit before a host does, and so ends after the host
import os
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import suppress
from types import TracebackType
from typing import Any, Protocol, Self, Unpack

from callboard.host.actor.base import Actor
from callboard.host.actor.notebooks import is_notebook
from callboard.host.client.client import Client
from callboard.host.client.invoker import CLOSED
from callboard.host.client.proxy import BatchReader, check_stream
from callboard.host.client.settings import CallSettings
from callboard.host.common.errors import HostStoppedError, NotServedError, OutcomeUnknownError
from callboard.host.common.invocation import CallOptions
from callboard.host.router import Router
from callboard.placement.settings import HostTls
from callboard.util.forks import is_forked, mark_grpc_used
from callboard.util.signals import Terminated, exit_at_sigterm, interrupt_on_sigterm
from callboard.util.validation import SettingError

HOSTING_PROCESS = "_CALLBOARD_HOSTING_PROCESS"
"""Environment variable that tells child processes the pid of a parent that runs a host in a thread."""
RELOADED = ("WERKZEUG_RUN_MAIN", "RUN_MAIN")
"""Environment variables that the Flask and Django reloaders set in the serving process."""
REPORT_S = 0.005
"""A slow reader reports its progress through a batch of results this often, which renews the stream's timeout."""


class ClientOwner(Protocol):
    """A `Host` or `Router`: an async context manager within which `client` can make calls."""

    client: Client

    async def __aenter__(self) -> object: ...

    async def __aexit__(self, kind: type[BaseException] | None, /, *_: object) -> None: ...


class SyncRouter:
    """A thread-safe router for synchronous code. `Host.in_thread` also returns one.

    The event loop runs in a background thread, which starts on `with`, `start` or the first call. A module-level router
    therefore survives a fork, but only one that happens before the thread starts. The thread stops when the `with`
    block ends, on `close`, or at program exit.

    Example:
        ```python
        with SyncRouter() as router:
            cart = router.actor(Cart, "alice")
            print(router.run(cart.add("tea")))
        ```

    Args:
        cluster: Comma-separated replica addresses; one is enough. Defaults to $CALLBOARD_ADDRESS, or 127.0.0.1:50005.
        namespace: The actors' namespace. Defaults to $CALLBOARD_NAMESPACE, the certificate's, or "default".
        tls: Certificate files for mutual TLS. Defaults to $CALLBOARD_TLS_CA_FILE, _CERT_FILE and _KEY_FILE.
        calls: Call timeouts and size limits.
    """

    def __init__(
        self,
        *,
        cluster: str | None = None,
        namespace: str | None = None,
        tls: HostTls | None = None,
        calls: CallSettings | None = None,
    ) -> None:
        calls = calls or CallSettings()
        self._prepare(Router(cluster=cluster, namespace=namespace, tls=tls, calls=calls), calls)

    def _prepare(self, inner: ClientOwner, calls: CallSettings) -> None:
        self._inner = inner
        self._calls = calls
        self._lock = threading.RLock()  # a signal handler may close the router in the middle of a call
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        """None before the thread starts and after the host or router stops."""
        self._serve_task: asyncio.Task[None] | None = None
        self._has_started = threading.Event()
        """Set also if the start has failed."""
        self._closing = asyncio.Event()
        self._failure: tuple[BaseException, TracebackType | None] | None = None
        """The exception that ended the thread prematurely, with its original traceback."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close()
        if kind in {None, Terminated}:  # a host that can never join again sends SIGTERM
            self._raise_failure()

    def start(self) -> None:
        """Start the thread and wait until its host, if any, has joined.

        Errors from `Host.start` propagate. Idempotent.

        Raises:
            RuntimeError: The process was forked after first use, or runs under gevent or eventlet.
            KeyboardInterrupt: Ctrl-C interrupted the wait. The router is closed.
            SystemExit: SIGTERM interrupted the wait. The router is closed.
        """
        try:
            with interrupt_on_sigterm():
                self._start_thread()
                self._has_started.wait()
        except KeyboardInterrupt, SystemExit:
            self.close()
            raise
        self._raise_failure()

    def actor[A: Actor](self, actor_class: type[A], actor_id: str, **options: Unpack[CallOptions]) -> A:
        """Return an actor reference for use with `run` and `stream`. See `Client.actor` for the arguments."""
        return self._inner.client.actor(actor_class, actor_id, **options)

    def watch[A: Actor](self, actor_class: type[A], actor_id: str) -> A:
        """Return a reference for use with `stream`, whose subscriptions all threads share. See `Client.watch`."""
        return self._inner.client.watch(actor_class, actor_id)

    def run[Result](self, call: Coroutine[Any, Any, Result]) -> Result:
        """Make a call and block until it completes.

        This starts the router if necessary, so it can also raise the errors of `start`.

        Args:
            call: A method call on an actor reference, such as `cart.add("tea")`.

        Returns:
            The method's result.

        Raises:
            CallError: The call failed.
            OutcomeUnknownError: The router was closed during the call.
            RuntimeError: The calling thread runs an event loop, which this would block.
            TypeError: `call` is not a coroutine.
        """
        if not asyncio.iscoroutine(call):
            raise TypeError(
                f"run takes a call, as in run(cart.add('tea')), and stream takes a stream: got {call!r:.80}"
            )
        try:
            waiting = self._submit(call)
        except BaseException:
            call.close()
            raise
        try:
            return waiting.result()
        except concurrent.futures.CancelledError:
            raise OutcomeUnknownError(f"{CLOSED}. The method may or may not have run") from None
        finally:
            waiting.cancel()  # after Ctrl-C, for instance

    def stream[Result](self, results: AsyncIterator[Result]) -> Iterator[Result]:
        """Iterate over a streaming call, blocking for each result. Raises the same errors as `run`.

        Args:
            results: A call to a streaming method on an actor reference.

        Yields:
            The method's results.
        """

        async def acknowledge(left: int) -> None:
            reader.acknowledge(left)

        async def close() -> None:
            with suppress(RuntimeError):  # a `take` that was cancelled closes it already
                await results.aclose()  # type: ignore[attr-defined]  # references return generators

        reader = BatchReader(check_stream(results, "stream"))
        try:
            while batch := deque(self.run(reader.take())):  # a switch of threads costs more than a result
                reported_s = time.monotonic()
                yield batch.popleft()
                while batch:
                    if (now_s := time.monotonic()) >= reported_s + REPORT_S:
                        reported_s = now_s
                        self.run(acknowledge(len(batch) - 1))
                    yield batch.popleft()
        finally:  # must not block or lock: the garbage collector may run this in any thread, at any time
            if (loop := self._loop) is not None and not is_forked():
                with suppress(RuntimeError):  # the loop was closed meanwhile
                    loop.call_soon_threadsafe(lambda: loop.create_task(close()))

    def close(self) -> None:
        """Stop the thread and wait until its host, if any, has left gracefully. Idempotent."""
        if is_forked() or self._thread is None:
            return
        with self._lock:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(self._request_stop)
        if self._thread is not threading.current_thread():
            self._thread.join()
        atexit.unregister(self.close)

    def _submit[Result](self, call: Coroutine[Any, Any, Result]) -> concurrent.futures.Future[Result]:
        self._start_thread()
        # The cells of a notebook run in an event loop, but may block it.
        is_cell = is_notebook() and threading.current_thread() is threading.main_thread()
        if asyncio._get_running_loop() is not None and not is_cell:  # noqa: SLF001  # documented, and does not raise
            advice = "await the call of a Host's or Router's client, or `asyncio.to_thread(router.run, call)`"
            raise RuntimeError(f"SyncRouter would block the event loop that runs here: {advice}")
        if not self._has_started.wait(self._calls.timeout_ms / 1000):
            raise NotServedError("this host has not joined yet: see its log for the reason")
        with self._lock:
            if self._loop is not None:
                return asyncio.run_coroutine_threadsafe(call, self._loop)
        self._raise_failure()
        raise NotServedError(f"{CLOSED} (by `close`, the end of its `with` block, or program exit)")

    def _raise_failure(self) -> None:
        if self._failure is not None:
            error, traceback = self._failure
            raise error.with_traceback(traceback)  # else each caller would make the traceback longer

    def _start_thread(self) -> None:
        mark_grpc_used()
        with self._lock:
            if self._thread is None:
                self._register_exit_handler()
                self._loop = loop = asyncio.new_event_loop()
                thread = threading.Thread(target=self._run_loop, args=(loop,), name="callboard", daemon=True)
                thread.start()
                self._thread = thread

    def _register_exit_handler(self) -> None:
        atexit.register(self.close)

    # -- in the thread -----------------------------------------------------------------------------------

    def _run_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:  # at its end it cancels the calls that are left
            runner.run(self._serve())

    async def _serve(self) -> None:
        self._serve_task = asyncio.current_task()
        try:
            if not self._closing.is_set():
                async with self._inner:
                    self._has_started.set()
                    await self._closing.wait()
        except BaseException as error:  # noqa: BLE001  # re-raised in the calling threads
            if not (isinstance(error, asyncio.CancelledError) and self._closing.is_set()):
                self._failure = error, error.__traceback__
        with self._lock:
            self._loop = None
        self._has_started.set()

    def _request_stop(self) -> None:
        if self._serve_task is not None and not self._has_started.is_set() and not self._closing.is_set():
            self._serve_task.cancel()  # a starting host may wait for a replica indefinitely
        self._closing.set()


class HostInThread(SyncRouter):
    """The `SyncRouter` that `Host.in_thread` returns."""

    def __init__(self, host: ClientOwner, calls: CallSettings) -> None:
        self._prepare(host, calls)

    def _register_exit_handler(self) -> None:
        is_reloaded = any(name in os.environ for name in RELOADED)
        if is_reloaded and os.environ.get(HOSTING_PROCESS) == str(os.getppid()):
            raise SettingError(
                "the reloader's own process runs a host too, with code that it never reloads: leave out `with` and "
                "`start`, so that the first call starts the host, or turn the reloader off"
            )
        # `atexit` handlers run after thread pools have shut down, but stores and running turns still need those.
        # The earlier hook has no public equivalent. Without it, the host still leaves, but its last turns may fail.
        register = getattr(threading, "_register_atexit", atexit.register)
        try:
            register(self.close)
        except RuntimeError:
            raise HostStoppedError("cannot start a host in a thread after the main thread has ended") from None
        if not is_reloaded:
            os.environ[HOSTING_PROCESS] = str(os.getpid())
        exit_at_sigterm()
