"""`callboard run -- COMMAND`: a parent process that reports the death of its host to the cluster.

The leader grants the slots of a silent host to other hosts only when its lease has run out, because the host might
still run. The kernel reports the death of a process at once. The parent is also the subreaper of all its descendants:
it inherits the children of each process that ends. So when a host's process is dead and the parent has no child but
COMMAND, no process that the host started runs any more.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import click
import msgspec

from callboard.cli.dependent import CANNOT_RUN, wrap_command
from callboard.cli.types import DurationMs
from callboard.host.runtime.driver import deregister
from callboard.host.supervisor import MESSAGE_BYTES_MAX, VARIABLE, HostRegistration
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.transport.tls import CertificateReloader, TlsFiles
from callboard.util.stderr import queue_stderr

PR_SET_CHILD_SUBREAPER = 36
SI_KERNEL = 0x80
"""`si_code` of a signal that the terminal sent, to the command as well as to this process."""
EXIT_GRACE_S = 0.3
"""The time in which processes that the command left running may end by themselves."""
FORWARDED = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.option(
    "--settle",
    "settle_ms",
    type=DurationMs(maximum="1m"),
    default="200ms",
    show_default=True,
    help="How long to wait after the host's death, because its last requests may still be on their way to systems "
    "that check no fences. Use 0 if actors write only to the state store.",
)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def run(settle_ms: int, command: tuple[str, ...]) -> None:
    """Run a host, and tell the cluster when it is dead.

    After a crash, other hosts then get its actors without waiting for the end of its lease.

    When COMMAND has ended, `callboard run` kills what COMMAND left running, tells the cluster that the host is dead,
    and exits as COMMAND did (128 + N for signal N). It does not start COMMAND again.

    Example: callboard run -- python app.py
    """
    queue_stderr()
    sys.exit(asyncio.run(Parent(settle_ms).run(command)))


class Parent:
    """Runs one command; see the module's description.

    Make it before this process has other threads, which inherit its signal mask: it blocks the signals that the command
    gets.
    """

    def __init__(self, settle_ms: int) -> None:
        self._settle_ms = settle_ms
        self._child = 0
        """The process id of the command."""
        self._hosts = list[asyncio.Task[None]]()
        """One for each process that had a host."""
        self._former_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED, signal.SIGCHLD})

    async def run(self, command: tuple[str, ...]) -> int:
        """Run the command, report the deaths of its hosts, and return its exit status. If this task is cancelled, the
        command gets SIGTERM."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
            server.bind("")  # the kernel chooses an address, which is no file
            server.listen()
            server.setblocking(False)
            accepting = asyncio.ensure_future(self._accept(server))
            try:
                status = await asyncio.to_thread(self._run_until_dead, command, server.getsockname())
            except asyncio.CancelledError:
                os.kill(os.getpid(), signal.SIGTERM)  # `_wait_for` passes it on
                raise
            finally:
                accepting.cancel()
        await asyncio.gather(*self._hosts)
        if not self._hosts and status not in CANNOT_RUN:
            click.echo("callboard: no callboard host joined a cluster in this command", err=True)
        return status

    def _run_until_dead(self, command: tuple[str, ...], address: bytes) -> int:
        """Run the command until no process of it is left, and return its exit status. If this process is killed, the
        command gets SIGTERM."""
        if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
            raise click.ClickException(f"prctl(PR_SET_CHILD_SUBREAPER): {os.strerror(ctypes.get_errno())}")
        environment = {**os.environ, VARIABLE: f"{os.getpid()}:{address[1:].decode()}"}
        arguments = wrap_command(*command, number=signal.SIGTERM)
        self._child = os.posix_spawn(sys.executable, arguments, environment, setsigmask=self._former_mask)
        status = _wait_for(self._child)
        left = _kill_descendants()
        if left:
            click.echo(f"callboard: killed processes that the command had left running: {left}", err=True)
        return status

    async def _accept(self, server: socket.socket) -> None:
        while True:
            connection, _ = await asyncio.get_running_loop().sock_accept(server)
            process, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if _is_descendant(process):
                self._hosts.append(asyncio.ensure_future(self._supervise(process, connection)))
            else:
                connection.close()

    async def _supervise(self, process: int, connection: socket.socket) -> None:
        """Hear of the hosts in a process, and say their farewells when nothing is left of it."""
        hosts: dict[tuple[str, str], HostRegistration] = {}
        with connection:
            while message := await asyncio.get_running_loop().sock_recv(connection, MESSAGE_BYTES_MAX):
                with suppress(msgspec.DecodeError):
                    membership = msgspec.msgpack.decode(message, type=HostRegistration)
                    hosts[membership.namespace, membership.name] = membership
        pause_s = 0.01
        while _is_running(process) or set(_list_children()) - {self._child}:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, 1)
        died = time.monotonic()
        dead = [each for each in hosts.values() if each.hello]
        if dead:
            await asyncio.sleep(self._settle_ms / 1000)
            await asyncio.gather(*(_report_death(each, died) for each in dead))


async def _report_death(dead: HostRegistration, died: float) -> None:
    """Say farewell for one host, and print whether a leader heard it."""
    try:
        hello = convert.decode_hello(host_pb2.Hello.FromString(dead.hello))
        certificates = CertificateReloader(TlsFiles(*map(Path, dead.tls))) if dead.tls else None
        # Leases are rarely longer than 10 s, and decide then.
        heard = await deregister(hello, cluster=dead.cluster, certificates=certificates, timeout_ms=10_000)
        problem = "" if heard else "no leader answered the farewell"
    except ValueError as error:
        problem = str(error)
    name = f"host {dead.name} of namespace {dead.namespace}"
    if problem:
        text = f"callboard: {name} is dead. Its actors wait for the end of its lease: {problem}"
    else:
        text = f"callboard: {name} is dead, and the cluster knows it after {time.monotonic() - died:.2f} s"
    click.echo(text, err=True)


def _wait_for(child: int) -> int:
    """Pass signals on to the child until it is dead, and return its exit status as a shell has it."""
    while True:
        caught = signal.sigwaitinfo({*FORWARDED, signal.SIGCHLD})
        if caught.si_signo != signal.SIGCHLD:
            if caught.si_code != SI_KERNEL:
                os.kill(child, caught.si_signo)
            continue
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                code = os.waitstatus_to_exitcode(ended[1])
                return code if code >= 0 else 128 - code


def _kill_descendants() -> int:
    """Kill all descendants, and return how many there were. A killed child's own children become children here.

    Before that they have a moment to end by themselves, as the resource tracker of Python's multiprocessing does.
    """
    killed, ends = set[int](), time.monotonic() + EXIT_GRACE_S
    with suppress(ChildProcessError):
        while (left_s := ends - time.monotonic()) > 0:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                signal.sigtimedwait({signal.SIGCHLD}, left_s)
    while True:
        for process in _list_children():
            with suppress(ProcessLookupError, PermissionError):
                os.kill(process, signal.SIGKILL)
                killed.add(process)
        try:
            os.waitpid(-1, 0)
        except ChildProcessError:  # the kernel says that no descendant lives
            return len(killed)


def _list_children() -> Iterable[int]:
    """Return the children of this process."""
    running = [entry for entry in Path("/proc").iterdir() if entry.name.isdigit()]
    return [int(each.name) for each in running if _read_state(each)[1] == os.getpid()]


def _is_descendant(process: int) -> bool:
    """Return whether a process is a descendant of this one."""
    while process not in (0, os.getpid()):
        process = _read_state(Path(f"/proc/{process}"))[1]
    return process != 0


def _is_running(process: int) -> bool:
    """Return whether a thread of a process is left: the first one may end before others."""
    with suppress(OSError):
        return any(_read_state(thread)[0] not in "XZ" for thread in Path(f"/proc/{process}/task").iterdir())
    return False


def _read_state(running: Path) -> tuple[str, int]:
    """Return the kernel's letter for the state of a process or thread, and its parent; X and 0 if it is gone."""
    try:
        state, parent = (running / "stat").read_text(errors="replace").rpartition(")")[2].split()[:2]
    except OSError:
        return "X", 0
    return state, int(parent)
