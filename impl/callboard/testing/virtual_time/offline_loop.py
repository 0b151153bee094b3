"""An event loop that has only virtual time and no real I/O, so that its runs are deterministic."""
# ruff: noqa: SLF001 - the loop and its processes are one mechanism

import asyncio
from asyncio.events import _get_running_loop, _set_running_loop  # intended for custom event loops
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from concurrent.futures import Future as ThreadFuture
from contextvars import copy_context
from typing import Any, NoReturn, override

from callboard.testing.virtual_time.loop import Handle, VirtualTime, running_process


def run[Result](main: Coroutine[Any, Any, Result], *, debug: bool | None = None) -> Result:
    """Run a coroutine like `asyncio.run`, but on a `VirtualLoop`.

    Returns:
        The coroutine's result.

    Raises:
        StuckError: The program is deadlocked or livelocked.
    """
    with asyncio.Runner(debug=debug, loop_factory=VirtualLoop) as runner:
        return runner.run(main)


def _reject(*_: object, **__: object) -> NoReturn:
    raise NotImplementedError(
        "virtual time has no sockets, pipes or subprocesses: connect simulated processes with "
        "callboard.testing.network, or use a standard asyncio loop"
    )


class VirtualLoop(VirtualTime):
    """A virtual-time event loop without real I/O.

    Sockets, pipes and subprocesses are unsupported. `run_in_executor` runs its function synchronously, and the loop
    does not wait for other threads.
    """

    def __init__(self) -> None:
        super().__init__()
        self.begin_virtual_time()

    call_soon_threadsafe = VirtualTime.call_soon

    def close(self) -> None:
        """Finalize killed and frozen processes, and close the loop."""
        if not self.is_closed() and not self.is_running():
            running_loop = _get_running_loop()
            _set_running_loop(self)
            try:
                self._free_held_processes()
            finally:
                _set_running_loop(running_loop)
            for task in asyncio.all_tasks(self):
                task._log_destroy_pending = False  # type: ignore[attr-defined]  # StuckError already reported it
        super().close()
        self._soon.clear()
        self._timers.clear()

    async def shutdown_asyncgens(self) -> None:
        """Close async generators in start order, skipping those of killed and frozen processes."""
        open_ones = [one for one, process in self._generators.items() if process is None or process._held is None]
        self._generators.clear()
        results = await asyncio.gather(*(generator.aclose() for generator in open_ones), return_exceptions=True)
        for generator, result in zip(open_ones, results, strict=True):
            if isinstance(result, Exception):
                message = f"an error occurred during closing of asynchronous generator {generator!r}"
                self.call_exception_handler({"message": message, "exception": result, "asyncgen": generator})

    # -- threads and signals ---------------------------------------------------------------------------------------

    def run_in_executor[*Args, Result](
        self,
        executor: Executor | None,  # noqa: ARG002
        func: Callable[[*Args], Result],
        *args: *Args,
    ) -> asyncio.Future[Result]:
        """Run a function synchronously in this thread and return a future for its result."""
        outcome: ThreadFuture[Result] = ThreadFuture()
        running_loop = _get_running_loop()
        _set_running_loop(None)  # as in another thread
        try:
            outcome.set_result(func(*args))
        except BaseException as error:  # noqa: BLE001 - propagated through the future
            outcome.set_exception(error)
        finally:
            _set_running_loop(running_loop)
        return asyncio.wrap_future(outcome, loop=self)

    def set_default_executor(self, executor: Executor) -> None:
        """Has no effect: see `run_in_executor`."""

    def add_signal_handler[*Args](self, sig: int, callback: Callable[[*Args], object], *args: *Args) -> None:
        """Register a handler for `Process.send_signal`. Does nothing outside a simulated process."""
        process = running_process.get()
        if process is not None:
            handler = process._signal_handlers[sig] = Handle()
            handler.callback, handler.args, handler.context = callback, args, copy_context()

    @override
    def remove_signal_handler(self, sig: int) -> bool:
        process = running_process.get()
        return process is not None and process._signal_handlers.pop(sig, None) is not None

    # -- what takes real time --------------------------------------------------------------------------------------

    add_reader = remove_reader = add_writer = remove_writer = _reject
    create_connection = create_server = create_datagram_endpoint = connect_accepted_socket = start_tls = _reject
    create_unix_connection = create_unix_server = connect_read_pipe = connect_write_pipe = _reject
    sock_accept = sock_connect = sock_recv = sock_recv_into = sock_recvfrom = sock_recvfrom_into = _reject
    sock_sendall = sock_sendfile = sock_sendto = sendfile = getaddrinfo = getnameinfo = _reject
    subprocess_exec = subprocess_shell = _reject
