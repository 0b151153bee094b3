"""Runs the COMMAND of `callboard run` and `callboard agent`, and knows when it and all that it has started are dead.

The parent is a subreaper: it adopts every orphaned descendant, so none can outlive the command unnoticed.
"""

import asyncio
import ctypes
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import click

from callboard.cli.dependent import wrap_command
from callboard.cli.terminal import echo
from callboard.cli.types import Decorator, DurationMs
from callboard.util.processes import list_children, read_start_time

PR_SET_CHILD_SUBREAPER = 36
SI_KERNEL = 0x80
"""`si_code` of a terminal-generated signal, which the command receives directly unless it is detached."""
EXIT_GRACE_S = 0.3
"""Grace period before processes left behind by the command are killed."""
FORWARDED = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}

_reaping = threading.RLock()
"""Held while a child is reaped, and while the orphans are listed.

Reading /proc takes time. An orphan that forks and exits meanwhile, as a daemon does, leaves a child that the listing
misses. The orphan itself must then stay in it as a zombie, or the host would be reported while that child runs.
"""


def settle_option(death: str, advice: str) -> Decorator:
    """Build the option --settle, whose help names this death and ends with this advice."""
    return click.option(
        "--settle",
        "settle_ms",
        type=DurationMs(maximum="1m"),
        default="200ms",
        show_default=True,
        help=f"Delay before reporting {death}, so that its in-flight requests reach systems that do not check fencing "
        f"tokens. {advice}",
    )


class Child:
    """One command, to which this process forwards signals. If this process is killed, the command gets SIGTERM.

    Create it before starting any threads: it blocks the signals that it forwards, and threads must inherit that mask.
    """

    def __init__(self) -> None:
        self._process = 0
        """The command's process id. It is 0 again once the command is reaped, because the id may then be reused."""
        self._is_detached = False
        self._former_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED, signal.SIGCHLD})

    def start(self, command: tuple[str, ...], environment: Mapping[str, str], *, is_detached: bool = False) -> None:
        """Start the command.

        Args:
            command: The program and its arguments.
            environment: Its variables.
            is_detached: Whether it gets a session of its own, so that a terminal's signals reach only this process.

        Raises:
            click.ClickException: This process cannot adopt orphans.
        """
        if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
            raise click.ClickException(f"prctl(PR_SET_CHILD_SUBREAPER): {os.strerror(ctypes.get_errno())}")
        arguments = wrap_command(*command, number=signal.SIGTERM, is_detached=is_detached)
        self._is_detached = is_detached
        self._process = os.posix_spawn(sys.executable, arguments, environment, setsigmask=self._former_mask)

    async def wait(self, on_stop_signal: Callable[[], None] | None = None) -> int:
        """Forward signals until the command exits, and then kill the processes that it has left behind.

        Args:
            on_stop_signal: Called on the event loop for each SIGTERM and SIGINT, instead of forwarding it.

        Returns:
            The command's exit status, as a shell reports it.

        Raises:
            asyncio.CancelledError: The task was cancelled. The command is sent SIGTERM.
        """
        loop = asyncio.get_running_loop()

        def forward(number: int) -> None:
            if on_stop_signal is not None and number in {signal.SIGTERM, signal.SIGINT}:
                loop.call_soon_threadsafe(on_stop_signal)
            else:
                self.send_signal(number)

        try:
            return await asyncio.to_thread(self._wait_until_dead, forward)
        except asyncio.CancelledError:
            self.send_signal(signal.SIGTERM)
            raise

    def send_signal(self, number: int) -> None:
        """Send a signal to the command, unless it has exited. Any thread may call it."""
        with _reaping:
            if self._process:
                os.kill(self._process, number)

    def list_orphans(self, started_since: int) -> list[int]:
        """Return the adopted processes, except those that are known to have started before `started_since`."""
        with _reaping:
            start_times = {each: read_start_time(each) for each in list_children() if each != self._process}
        return [each for each, started in start_times.items() if started is None or started >= started_since]

    def _wait_until_dead(self, forward: Callable[[int], None]) -> int:
        while (status := self._reap_command()) is None:
            caught = signal.sigwaitinfo({*FORWARDED, signal.SIGCHLD})
            # When a terminal closes, the kernel sends SIGHUP only to the leader of its session.
            is_hangup = caught.si_signo == signal.SIGHUP and os.getsid(0) == os.getpid()
            if caught.si_signo != signal.SIGCHLD and (caught.si_code != SI_KERNEL or is_hangup or self._is_detached):
                forward(caught.si_signo)
        if left := _kill_descendants():
            echo(f"callboard: killed processes that the command had left running: {left}", err=True)
        return status

    def _reap_command(self) -> int | None:
        """Reap the children that have exited. If the command is one of them, return its exit status."""
        with _reaping:
            while (ended := _reap())[0]:
                if ended[0] == self._process:
                    self._process = 0
                    return to_shell_status(ended[1])
        return None


def _reap() -> tuple[int, int]:
    """Reap a child that has exited, and return its id and wait status. The id is 0 if all are still running."""
    with _reaping:
        return os.waitpid(-1, os.WNOHANG)


def to_shell_status(wait_status: int) -> int:
    """Return the exit status that a shell reports: 128 + N for signal N."""
    code = os.waitstatus_to_exitcode(wait_status)
    return code if code >= 0 else 128 - code


def _kill_descendants() -> int:
    """Kill all descendants, including the orphans adopted in the process.

    They first get a short grace period, which lets helpers such as the multiprocessing resource tracker exit cleanly.

    Returns:
        The number of processes killed.
    """
    killed, ends = set[int](), time.monotonic() + EXIT_GRACE_S
    with suppress(ChildProcessError):
        while (left_s := ends - time.monotonic()) > 0:
            if not _reap()[0]:
                signal.sigtimedwait({signal.SIGCHLD}, left_s)
    while True:
        for process in list_children():
            with suppress(ProcessLookupError, PermissionError):
                os.kill(process, signal.SIGKILL)
                killed.add(process)
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
        except ChildProcessError:  # no descendants remain
            return len(killed)
        _reap()
