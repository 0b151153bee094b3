"""`Host`: what an application embeds to run actors, and `Router`: what one embeds only to call them."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeVar

from attrs import field, frozen
from google.protobuf.message import DecodeError

from callboard.core.hosts.connection import ConnectionEffect, LeaseRenewed, Left, Welcomed
from callboard.core.hosts.host import HostPhase
from callboard.core.hosts.host_events import (
    CancelTurn,
    CancelTurns,
    Ended,
    Granted,
    ReportTurns,
    Retained,
    StopAdmitting,
    Stopped,
    TableInstalled,
)
from callboard.core.hosts.messages import Hello
from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.hosts.tables import TableDelta, patch
from callboard.core.state.slot_records import WEIGHT_DEFAULT, WEIGHT_MAX, NativeHostRecord
from callboard.core.state.table_view import HostEntry, TableError, TableView, empty_view
from callboard.core.state.tracing import TraceSink
from callboard.core.state.versions import Policy
from callboard.host import supervisor as parent
from callboard.host.actor import notebooks
from callboard.host.actor.definition import Actor, actor_types
from callboard.host.client.client import NOT_STARTED, CallSettings, Changes, Client, Invocation, failure_message
from callboard.host.client.results import Sink
from callboard.host.client.stream import ReplySizes, ServedCalls, message_bytes_max
from callboard.host.common.errors import CallError, NotOwnerError, NotServedError
from callboard.host.common.limits import RuntimeLimits, answer_ms, surely_within
from callboard.host.common.logs import library_logger
from callboard.host.common.validation import SettingError, check_numbers, check_texts, name_problem
from callboard.host.health import Health
from callboard.host.runtime.dispatcher import Runtime
from callboard.host.runtime.membership import HostRefusedError, HostRunner
from callboard.host.runtime.stalls import stalls_of_loop
from callboard.host.stores.base import StateStore, StoreUnavailableError, check_store
from callboard.host.stores.sqlite import SqliteStore
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.protos.generated.actors_pb2 import CallerMessage, InvokeReply, InvokeRequest
from callboard.system import System
from callboard.transport import (
    Code,
    Server,
    ServerCall,
    ServerLimits,
    Service,
    Status,
    StatusError,
    StreamCall,
    first_message,
)
from callboard.transport.identity import READERS, ClientIdentity, HostIdentity, Identity
from callboard.transport.listener import AddressError, descriptor_limit
from callboard.transport.tls import RenewedCertificates, TlsFileError, TlsFiles, log_problems
from callboard.util.addresses import (
    REPLICA_DEFAULT,
    REPLICAS_VARIABLE,
    is_unspecified,
    joined,
    parse_host_port,
    parse_host_ports,
    with_advice,
)
from callboard.util.forks import check_not_forked, check_threads
from callboard.util.futures import TimeLimit
from callboard.util.log_throttle import LastingTrouble, NotYetError
from callboard.util.signals import cancelled_by_signals, on_signal
from callboard.version import VERSION

if TYPE_CHECKING:
    from callboard.host.metrics import HostMetrics
    from callboard.host.sync import SyncRouter
    from callboard.transport.http import HttpPort

log = library_logger(__name__)

Result = TypeVar("Result")

SERVICE = "callboard.actors.v1.Actors"
CALLERS = (HostIdentity, ClientIdentity)
"""Processes with certificates for these identities may call actors of their own namespace."""
OPEN_AGAIN_S = 1.0
"""Between two attempts to open a state store whose server does not answer yet."""
WATCH = "/callboard.host.v1.Placement/Watch"
WATCH_BEGIN_S = 3.0
"""A router leaves a replica that does not answer its request within this time, or that has been silent for this time
when a call is not served."""
WATCH_SILENCE_S = 7.0
"""A router leaves a replica that is silent for this time, unless the replica names another limit."""
TURNS_NAMED_AFTER_S = 2.0
"""A host that leaves logs the turns that it waits for, unless it is gone within this time (usually 1.5 s)."""
OLDER_TABLES_S = 10.0
"""A router drops its table once replicas that know their leader have had only older ones for this time."""


def _replicas(cluster: str | None) -> tuple[str, ...]:
    name = "cluster"
    if cluster is None:
        name, cluster = REPLICAS_VARIABLE, os.environ.get(REPLICAS_VARIABLE, REPLICA_DEFAULT)
    try:
        return parse_host_ports(cluster)
    except ValueError as error:
        raise SettingError(f"{name}: {error}") from None


def _name(field_name: str, name: str) -> str:
    problem = name_problem(field_name, name)
    if problem:
        raise SettingError(problem)
    return name


def _namespace(name: str) -> str:
    if "/" in _name("namespace", name) or " " in name:  # which `callboard namespace create` refuses too
        raise SettingError(f"namespace: {name!r} has spaces or slashes")
    return name


def _name_at(address: str) -> str:
    """The default name of a host that answers at this address."""
    return f"{socket.gethostname()}-{address.rsplit(':', 1)[-1]}"


def _check_certificate(certificates: RenewedCertificates, namespace: str, host: str | None = None) -> None:
    """Raise TlsFileError unless the certificate may call actors of the namespace, and speaks for the host if there is
    one. Raises SettingError for names that no certificate can have."""
    identity = certificates.identity()
    needed = HostIdentity(namespace, host) if host is not None else ClientIdentity(namespace, "NAME")
    try:
        names = needed.names
    except ValueError as error:
        raise SettingError(str(error)) from None
    if identity != needed and (host is not None or not _may_call(identity, namespace)):
        text = f"certificate {certificates.files.certificate} speaks for {identity}, not for {needed}"
        raise TlsFileError(f"{text} ({names[0]}): make another one with `callboard certificates`")


def _may_call(identity: Identity | None, namespace: str) -> bool:
    """Whether somebody may call actors of the namespace. None: somebody without TLS."""
    return identity is None or (isinstance(identity, CALLERS) and identity.namespace == namespace)


def _dialled(listen: str, advertise: str | None) -> str:
    """The address at which other hosts dial this one. Raises SettingError if they cannot."""
    for name, address, port_min in (("listen", listen, 0), ("advertise", advertise, 1)):  # 0: any free port
        if address is None:
            continue
        try:
            host, _ = parse_host_port(address, port_min=port_min)
        except ValueError as error:
            raise SettingError(f"{name}: {error}") from None
        if is_unspecified(host) and address is (advertise or listen):
            raise SettingError(f"{name}: nobody can dial {address}; `advertise` names an address of this host")
    return advertise or listen


@frozen
class HostTls(TlsFiles):
    """PEM files of a host or router: `ca`, `certificate` and `key`. Renewed files are used without a restart.

    `callboard certificates` makes them. A host's certificate speaks for its namespace and name, a router's for a client
    of its namespace.
    """


@frozen
class HostSettings:
    """Further options of a host.

    `weight`: the host's share of actors, in proportion to the weights of the others. `labels`: by which operators
    choose hosts, as in `callboard drain --label`. `leave_timeout_ms`: how long a host that stops in order waits for its
    last turns. `linger_ms`: then it redirects callers with old tables to its actors' new owners, until no call has come
    for so long. `stop_grace_ms`: how long a host that stops in any other way waits until callers have its last answers.
    `metrics`: HOST:PORT at which the host answers the probes /healthz and /readyz, and Prometheus, which needs a
    certificate if the host has TLS. `calls`: deadlines and sizes of calls. `limits`: bounds of the host.
    """

    weight: int = WEIGHT_DEFAULT
    labels: Mapping[str, str] = field(factory=dict)
    leave_timeout_ms: int = 20_000
    linger_ms: int = 1_000
    stop_grace_ms: int = 1_000
    metrics: str | None = None
    calls: CallSettings = field(factory=CallSettings)
    limits: RuntimeLimits = field(factory=RuntimeLimits)

    def __attrs_post_init__(self) -> None:
        check_numbers(self, above_0=("weight",))
        if self.weight > WEIGHT_MAX:
            raise SettingError(f"weight: {self.weight} is above {WEIGHT_MAX}")
        check_texts("labels", self.labels)
        try:
            parse_host_port(self.metrics or "127.0.0.1:0", port_min=0)
        except ValueError as error:
            raise SettingError(f"metrics: {error}") from None


class HostStoppedError(Exception):
    """The host stopped before the program asked for that. The message says why, for example because another process
    took its name."""


class Host:
    """Runs actors of one namespace. An async context manager: joins at its start, leaves in order at its end, and then
    raises HostStoppedError if the host had stopped by itself.

    If the cluster removes the host because it was silent, the host joins again by itself; if another process has taken
    its name, as soon as the name is free. Meanwhile `client` calls the actors at other hosts. A host that can never
    join again ends its process by SIGTERM, unless the program awaits `stopped` or `serve_until_signal`.

        async with Host(listen="127.0.0.1:7301", actors=[Cart]) as host:
            count = await host.client.actor(Cart, "alice").add("sku-1", quantity=2)

    `listen`: where the host answers calls, also the address that others dial unless `advertise` names another.
    `cluster`: the addresses of all replicas, with commas; by default those in the variable CALLBOARD_ADDRESS, else
    127.0.0.1:50005. `actors`: the classes that the host runs. `name`: by default that of the computer with the port.
    `policy`: that of the namespace. `store`: where actors keep state; by default the SQLite file `callboard-state.db`
    in the present directory.
    """

    _open_stores: ClassVar[list[StateStore]] = []
    """The store of each running host of this process. Hosts may share one: the last of them closes it."""

    def __init__(
        self,
        *,
        listen: str,
        cluster: str | None = None,
        actors: Sequence[type[Actor]],
        name: str | None = None,
        namespace: str = "default",
        policy: Policy = Policy.EXCLUSIVE,
        store: StateStore | None = None,
        advertise: str | None = None,
        tls: HostTls | None = None,
        settings: HostSettings | None = None,
        system: System | None = None,
    ) -> None:
        if not actors:
            raise SettingError("actors is empty: a program that hosts nothing uses Router")
        self.settings = settings or HostSettings()
        self._system = system or System()
        self.namespace = _namespace(namespace)
        try:
            self.policy = convert.policy_of(policy)
        except ValueError as error:
            raise SettingError(str(error)) from None
        self.address = _dialled(listen, advertise)
        """HOST:PORT at which others dial this host. With port 0, `start` sets the real port."""
        self._named = name is not None
        self.name = _name_at(listen) if name is None else _name("name", name)
        self.store: StateStore = store if store is not None else SqliteStore(Path("callboard-state.db"))
        check_store(self.store)
        self._listen = listen
        self._cluster = _replicas(cluster)
        self._tls = tls
        self._certificates = RenewedCertificates(tls, HostIdentity(self.namespace, self.name)) if tls else None
        self._kinds = actor_types(actors)
        self._server: Server | None = None
        self._runner: HostRunner | None = None
        self._staying: asyncio.Task[None] | None = None
        self._stopped_by_itself: Stopped | None = None
        self._over: Stopped | None = None
        """Why this host is out for good."""
        self._ended = asyncio.Event()
        self._awaited = 0
        """How many tasks await `stopped`."""
        self._changes = Changes()
        self._last_call_ms = 0
        self._began = self._has_store = False
        self._interrupted = False
        """Whether Ctrl-C ended `serve_until_signal`."""
        self._callers: dict[ServedCalls, None] = {}
        self._reply_sizes: ReplySizes = {}
        self.runtime = Runtime(
            namespace=namespace, kinds=self._kinds, system=self._system, store=self.store, limits=self.settings.limits
        )
        self.client = self.runtime.client = Client(
            namespace, self, self._system, self.settings.calls, self._certificates, self.runtime.call
        )
        self._watch = TableWatch(namespace, self._cluster, self._certificates, self._system, self.client.follow)
        """Follows the tables while this host is no member."""
        self._metrics_port: HttpPort | None = None
        self._health = Health(self, tls, self._system.clock)
        self._watching_certificate: asyncio.Task[None] | None = None

    # -- life cycle --------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        with cancelled_by_signals():
            await self.start()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        stopped = self._stopped_by_itself
        try:
            await self.leave()
        except asyncio.CancelledError:  # the program ends meanwhile, because another of its tasks has
            await self.kill()
            raise
        if stopped is not None and kind is None:
            raise HostStoppedError(f"host {self.name} has stopped: {stopped.reason}")

    def in_thread(self) -> SyncRouter:
        """Run this host in a thread of its own, for a program without an event loop. Returns the router by which any
        other thread calls actors.

            with Host(listen="127.0.0.1:0", actors=[Cart]).in_thread() as router:
                count = router.run(router.actor(Cart, "alice").add("sku-1"))

        The host starts at `with`, at the router's `start` or with its first call; each of them raises what `start`
        raises. It leaves in order after `with`, at the router's `close` or when the main thread ends. If the main
        thread starts the host and the program has no handler for SIGTERM, that signal raises SystemExit there.
        """
        from callboard.host.sync import HostInThread  # which imports this module

        return HostInThread(self)

    async def start(self) -> None:
        """Open the store, listen, and join. Once the store was open, this host cannot start again.

        A host that starts before its database or the replicas do waits for them, and logs a warning each minute.

        Raises:
            HostRefusedError: the replicas refuse this host, and would do so again.
            HostStoppedError: the `callboard run` that started this program was killed.
            StoreUnavailableError: the state store cannot be used.
            OSError: the address cannot be bound.
        """
        if self._began:
            raise RuntimeError(f"host {self.name} was started before: make another Host, which can use the same store")
        if parent.is_dead():
            raise HostStoppedError("`callboard run` or `callboard dev`, which started this program, was killed")
        self.client.loop = asyncio.get_running_loop()
        self._open_stores.append(self.store)  # first: a host that stops meanwhile must not close it
        try:
            store_id = await self._open_store()
        except BaseException:
            self._open_stores.remove(self.store)
            raise
        self._began = self._has_store = True
        self.runtime.context = copy_context()
        try:
            await notebooks.host_starts(self, [kind.actor_class for kind in self._kinds.values()])
            if self.settings.metrics is not None:
                self._metrics_port = self.metrics.port(self._certificates)
                await self._metrics_port.start("metrics", *parse_host_port(self.settings.metrics, port_min=0))
            self._health.stalls = stalls_of_loop()
            await self._start_server()
            if self._tls is not None:
                watching = log_problems(lambda: self._health.certificate()[1], log.warning)
                self._watching_certificate = asyncio.ensure_future(watching)
            description = host_pb2.HostDescription(
                address=self.address,
                actor_types=self._kinds,
                labels=self.settings.labels,
                weight=self.settings.weight,
                store_id=store_id,
                callboard_version=VERSION,
                process_id=self._system.process_id(),
            )
            record = convert.host_record(self.name, description, process="-")
            trace = self._system.trace(f"host {self.name}")
            await self._join(record, trace)
        except BaseException:
            await self.kill()
            raise
        self._staying = asyncio.ensure_future(self._stay_open(record, trace))

    async def _open_store(self) -> str:
        """Open the store, as soon as its server answers, and return the store's id. Raises StoreUnavailableError."""
        trouble = LastingTrouble(after_s=0)
        while True:
            try:
                return await self.store.open()
            except NotYetError as error:
                if trouble.failed(self._system.clock.now_ms() / 1000):
                    text = "this host cannot start before its state store answers, and tries again"
                    log.warning(text, host=self.name, reason=str(error))
            await asyncio.sleep(OPEN_AGAIN_S)

    async def _join(self, record: NativeHostRecord, trace: TraceSink | None) -> None:
        self._runner = self.runtime.runner = HostRunner(
            cluster=self._cluster,
            namespace=self.namespace,
            policy=self.policy,
            record=record,
            carry_out=self.carry_out,
            load=self.load,
            store=self.store,
            certificates=self._certificates,
            system=self._system,
            trace=trace,
        )
        await self._runner.start()

    async def _stay_open(self, record: NativeHostRecord, trace: TraceSink | None) -> None:
        """Run `_stay`. Stop this host if its event loop cancels all tasks, as at its end, while the host is open."""
        try:
            await self._stay(record, trace)
        except asyncio.CancelledError:
            if self._staying is not None:
                await asyncio.sleep(0)  # a task with `async with` may have been cancelled too, and stops the host
            if self._staying is not None:
                text = "the event loop ends before this host has left, so that its actors wait for the end of its lease"
                log.warning(text, host=self.name, advice="use `async with`, or await `leave`")
                self._staying = None
                await self.kill()
            raise

    async def _stay(self, record: NativeHostRecord, trace: TraceSink | None) -> None:
        """Join again when another process that took this host's name has left. If this host can never join again, let
        the program know, or end it: otherwise it would look healthy."""
        stopped = await self.runner.stopped()
        while stopped.replaced:
            while self.view is None or any(each.name == self.name for each in self.view.hosts.values()):
                await self.changed(WATCH_SILENCE_S)
            await self.runner.stop()
            try:
                await self._join(record, trace)
                stopped = await self.runner.stopped()
            except Exception as error:  # noqa: BLE001  # whatever it is, the program has to know
                stopped = self.runner.connection.over or Stopped(str(error) or repr(error))
        self._stopped_by_itself = stopped
        self._end(stopped)
        if not self._awaited:
            text = "this host can never join again, and ends its process by SIGTERM"
            log.error(text, host=self.name, reason=stopped.reason)
            self._system.end_process()

    def _end(self, stopped: Stopped) -> None:
        self._over = self._over or stopped
        self._ended.set()

    def _server_failure(self) -> str | None:
        return None if self._server is None else self._server.failure()

    async def _start_server(self) -> None:
        host, port = parse_host_port(self._listen, port_min=0)
        self._server = self._system.wire.bind(
            host,
            port,
            [
                Service(SERVICE, streams={"Exchange": self._exchange}, callers=CALLERS),
                Service(SERVICE, {"Health": self._report_health}, callers=READERS),
            ],
            ServerLimits(
                message_bytes=message_bytes_max(self.settings.calls.payload_bytes_max),
                connections=descriptor_limit() // 2,  # the other half is the program's, and for calls that it makes
            ),
            flag="listen",
            certificates=self._certificates,
        )
        if port == 0 and self.address == self._listen:
            self.address = joined(host, self._server.port)
            if not self._named:
                self.name = _name_at(self.address)
        if self._certificates is not None:
            _check_certificate(self._certificates, self.namespace, self.name)
        await self._server.start()

    async def leave(self) -> bool:
        """Give all actors to other hosts, wait for their last turns, and leave. Calls wait for the new owners.

        Returns whether all turns ended in time (`leave_timeout_ms`). Idempotent.
        """
        self.client.check_loop()
        done = True
        await self._stop_staying()
        if self._runner is not None and self._server is not None:
            self.runtime.begin_leaving()
            waiting = asyncio.get_running_loop().call_later(TURNS_NAMED_AFTER_S, self._name_turns)
            try:
                done = await self._runner.leave(self.settings.leave_timeout_ms)
            finally:
                waiting.cancel()
            if self._runner.connection.over is not None:
                self._end(self._runner.connection.over)
            if self._runner.farewell_confirmed:
                await self._linger()
        # This host now refuses all calls. If it cut them off, their callers would not learn that they did not run.
        await self._stop(self.settings.leave_timeout_ms if done else self.settings.stop_grace_ms)
        return done

    def _name_turns(self) -> None:
        """Log what this host waits for before it leaves."""
        turns, text = self.runtime.running_turns(), "this host leaves, and waits for its last turns"
        if turns:
            text += "; Ctrl-C again cancels them" if self._interrupted else ""
            log.warning(text, host=self.name, turns=turns, longest_wait_s=self.settings.leave_timeout_ms / 1000)

    async def _linger(self) -> None:
        """Keep answering for a while: callers with an old table are redirected to the new owner. gRPC's server drops
        calls that it has not accepted when it stops, and their callers could not know that they did not run."""
        now_ms = self._system.clock.now_ms
        self._last_call_ms, end_ms = now_ms(), now_ms() + self.settings.leave_timeout_ms
        while True:
            left_ms = min(self._last_call_ms + self.settings.linger_ms, end_ms) - now_ms()
            if left_ms <= 0:
                return
            await asyncio.sleep(left_ms / 1000)

    async def kill(self) -> None:
        """Stop at once. Other hosts get the actors only when the cluster has removed this silent host. Idempotent."""
        self.client.check_loop()
        await self._stop(self.settings.stop_grace_ms)

    async def _stop_staying(self) -> None:
        staying, self._staying = self._staying, None
        if staying is not None:
            staying.cancel()
            await asyncio.gather(staying, return_exceptions=True)

    async def _stop(self, calls_grace_ms: int) -> None:
        """Stop all parts of this host. A cancellation or an error ends only the step that it meets: it is raised when
        the other parts have stopped, so that no port stays open."""
        try:
            await self._stop_parts(calls_grace_ms)
        except (asyncio.CancelledError, Exception):
            rest = asyncio.ensure_future(self._stop_parts(self.settings.stop_grace_ms))
            while not rest.done():
                with suppress(asyncio.CancelledError):  # anyio cancels a task again at each await
                    await asyncio.wait((rest,))
            rest.result()
            raise

    async def _stop_parts(self, calls_grace_ms: int) -> None:
        notebooks.host_stopped(self)
        await self._stop_staying()
        if self._runner is not None:
            await self._runner.stop()
        if self._watching_certificate is not None:
            self._watching_certificate.cancel()
        await self.runtime.close()
        if self._has_store:
            self._has_store = False
            self._open_stores.remove(self.store)
            if self.store not in self._open_stores:
                await self.store.close()
        for caller in self._callers:
            caller.retire()
        if self._server is not None:  # last: `callboard dev` takes a host that does not listen for dead
            await self._server.stop(calls_grace_ms)
            self._server = None
        if self._metrics_port is not None:
            await self._metrics_port.stop()
        await self.client.close(calls_grace_ms)
        await self._watch.stop()  # after the client, whose calls start the watch when they are not served

    def _contact(self) -> tuple[bool, int | None]:
        if self._runner is None:
            return False, 0
        return self._runner.connected, self.runtime.lease_remaining_ms()

    async def serve_until_signal(self) -> None:
        """Return at SIGTERM or SIGINT, or when this host has stopped for good. The end of `async with` then leaves.

        A SIGINT that follows, as by another Ctrl-C, cancels the turns for which `leave` waits.
        """
        asked = asyncio.Event()

        def interrupted() -> None:
            if asked.is_set():
                self.runner.hurry()
            self._interrupted = True
            asked.set()

        on_signal(signal.SIGTERM, asked.set)
        on_signal(signal.SIGINT, interrupted)
        asking = asyncio.ensure_future(asked.wait())
        stopped = asyncio.ensure_future(self.stopped())
        try:
            await asyncio.wait((asking, stopped), return_when=asyncio.FIRST_COMPLETED)
        finally:
            asking.cancel()
            stopped.cancel()

    async def stopped(self) -> Stopped:
        """Return once this host is out of the namespace for good. Cancel-safe."""
        self._awaited += 1
        try:
            await self._ended.wait()
        finally:
            self._awaited -= 1
        assert self._over is not None
        return self._over

    @cached_property
    def metrics(self) -> HostMetrics:
        """For a registry of the application: `prometheus_client.REGISTRY.register(host.metrics)`."""
        from callboard.host.metrics import HostMetrics  # with an HTTP server, which few hosts need

        figures, deliveries = self.runtime.figures, self.runtime.reminders.running
        return HostMetrics(
            figures, self.client.figures, self._contact, deliveries, self._health, failure=self._server_failure
        )

    @property
    def runner(self) -> HostRunner:
        """Keeps this host a member. Raises RuntimeError before `start`."""
        if self._runner is None:
            raise RuntimeError("the host is not started")
        return self._runner

    # -- tables, for the client --------------------------------------------------------------------------

    @property
    def view(self) -> TableView | None:
        """The newest table. While this host is no member, the one that a replica sent last."""
        if self._runner is None:
            return None
        protocol = self._runner.connection.host
        if self._watch.view is None or (protocol.view is not None and protocol.phase is HostPhase.RUNNING):
            return protocol.view
        return self._watch.view

    @property
    def incarnation(self) -> int:
        """The number that the cluster gave this process when it joined; 0 before."""
        return 0 if self._runner is None else self._runner.connection.host.incarnation

    def _is_member(self) -> bool:
        return self._runner is not None and self._runner.protocol.phase is HostPhase.RUNNING

    @property
    def trouble(self) -> str:
        """Why there is no table."""
        if not self._began and self.store not in self._open_stores:
            return NOT_STARTED
        return "this host has not joined yet" if self._watch.trouble == NOT_STARTED else self._watch.trouble

    async def changed(self, timeout_s: float) -> None:
        """Wait until another table is installed, or the time is over. The client does so when a call was not served.

        If this host is no member any more, it begins to follow the tables as a `Router` does.
        """
        if self._runner is None or self._is_member():
            await self._changes.wait(timeout_s)
            return
        self._watch.start()
        await self._watch.changed(timeout_s)

    # -- for the runner ----------------------------------------------------------------------------------

    def load(self) -> host_pb2.Load:
        """The host's load, which replicas show to operators."""
        moved = [
            host_pb2.MovedTurn(actor_type=kind, actor_id=actor_id, method=method, runs_ms=runs_ms)
            for kind, actor_id, method, runs_ms in self.runtime.moved_turns()
        ]
        turns = self.runtime.figures.turns
        self._health.sample(turns)
        return host_pb2.Load(
            actors=self.runtime.activation_count(), turns=turns, moved=moved, troubles=self.runtime.reminders.troubles()
        )

    def carry_out(self, effect: ConnectionEffect) -> None:
        """Carry out what the host's protocol decided about actors, tables and this host."""
        match effect:
            case TableInstalled():
                self._table_installed()
            case Granted():
                self.runtime.granted(effect)
            case StopAdmitting():
                self.runtime.stop_admitting(effect)
            case ReportTurns():
                self.runtime.report_turns(effect)
            case Retained():
                self.runtime.retained(effect)
            case CancelTurns():
                self.runtime.cancel(effect)
            case CancelTurn(actor_type, actor_id):
                self.runtime.cancel_turn(actor_type, actor_id)
            case Ended():
                self.runtime.ended(effect)
            case Welcomed(hello):
                self._tell_parent(hello)
            case Left(is_heard=True):
                self._tell_parent(None)
            case LeaseRenewed() | Stopped():
                self.runtime.wake_early_calls()

    def _tell_parent(self, hello: Hello | None) -> None:
        parent.tell(self.namespace, self.name, hello, self.runner.connection.replicas.addresses, self._tls)

    def _table_installed(self) -> None:
        self.runtime.wake_early_calls()
        self._changes.notify()
        self._watch.cancel()
        self._watch.view = None  # or it would count as the newest table when this host is next out, or leaves
        if self.view is not None:
            self.runtime.slot_bits = self.view.slot_bits
            self.client.is_debugged = self.runner.for_development
            self.client.follow(self.view, self.runner.protocol.settings.leave_ms)

    # -- calls from others -------------------------------------------------------------------------------

    async def _exchange(self, call: ServerCall) -> Status:
        """Serve the calls of another process."""
        try:
            opening = CallerMessage.FromString(await first_message(call) or b"")
        except DecodeError:
            raise StatusError(Code.INVALID_ARGUMENT, "the first message is no CallerMessage") from None
        self._check_caller(opening, call)
        limit = self.settings.calls.payload_bytes_max
        calls = ServedCalls(call, self._answer, limit, opening.payload_bytes_max, self._reply_sizes)
        self._callers[calls] = None
        try:
            return await calls.serve()
        finally:
            del self._callers[calls]

    async def _report_health(self, _request: bytes, _call: ServerCall) -> bytes:
        if self._runner is None:
            raise StatusError(Code.UNAVAILABLE, "this host starts")
        return self._health.report().SerializeToString()

    async def _answer(self, request: InvokeRequest, result_bytes_max: int, results: Sink | None) -> InvokeReply:
        """Run a call that came from another process."""
        self._last_call_ms = now_ms = self._system.clock.now_ms()
        try:
            if self.view is None:
                raise NotServedError("this host has not joined yet")
            timeout_ms = surely_within(request.timeout_ms, self.runner.protocol.settings.rate_error_ppm)
            deadline_ms = now_ms - answer_ms(request.timeout_ms) + timeout_ms
            clock_error_ms = request.timeout_ms - timeout_ms
            call = Invocation.received(request, deadline_ms, clock_error_ms, result_bytes_max, results)
            result = await self.runtime.call(call)
        except CallError as error:
            if isinstance(error, NotOwnerError) and not error.at_turn:
                error.owner = self._successor(request.actor_type, request.actor_id)
                error.version = 0 if self.view is None else self.view.version
            return InvokeReply(failure=failure_message(error))
        return InvokeReply(result=result)

    def _check_caller(self, message: CallerMessage, call: ServerCall) -> None:
        """Raises StatusError for a caller that may not call, or that sends endless names."""
        try:
            convert.check_names(message)
        except ValueError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None
        if message.namespace != self.namespace:
            text = f"this host is of namespace {self.namespace}, not {message.namespace}"
            raise StatusError(Code.PERMISSION_DENIED, text)
        if not _may_call(call.peer, self.namespace):
            text = f"the certificate speaks for {call.peer}, and this host is of namespace {self.namespace}"
            raise StatusError(Code.PERMISSION_DENIED, text)

    def _successor(self, actor_type: str, actor_id: str) -> HostEntry | None:
        """The actor's owner by this host's table; None if that is this host itself, which is releasing the slot."""
        owner = self.client.owner(actor_type, actor_id)
        return None if owner is None or owner.incarnation == self.runner.protocol.incarnation else owner


def run(main: Coroutine[Any, Any, Result]) -> Result:
    """Run a program that has a host: `asyncio.run`, but the program ends with one line on stderr, and status 1, if the
    host cannot start or had to stop. Ctrl-C ends it without a message."""
    try:
        return asyncio.run(main)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except (
        SettingError,
        AddressError,
        TlsFileError,
        StoreUnavailableError,
        HostRefusedError,
        HostStoppedError,
    ) as error:
        sys.exit(str(error))


@frozen
class Watched:
    """How old a router's tables may be, by the last message of the replica that sends them.

    `applied_index`: of its log. `leader_known`: False if it has lost its leader, so that its tables may be older than
    others'; the router goes on to another replica. `heard_ms`: when its last message came, on the clock of leases. It
    sends one when something has changed, and about as often as hosts renew their leases.
    """

    replica: str
    applied_index: int
    leader_known: bool
    heard_ms: int


class TableWatch:
    """Follows the tables of one namespace at some replica, without being a member."""

    incarnation = 0
    """A router is no host."""

    def __init__(
        self,
        namespace: str,
        cluster: Sequence[str],
        certificates: RenewedCertificates | None,
        system: System,
        installed: Callable[[TableView, int], None],
    ) -> None:
        """`installed` is called with each new table, and with the milliseconds for which turns go on in a host that
        leaves."""
        self.namespace = namespace
        self._system = system
        # At random, so that one frozen replica holds up few routers.
        self._replicas = ReplicaAddresses(cluster, system.random.randrange(len(cluster)))
        self._certificates = certificates
        self._installed = installed
        self._changes = Changes()
        self.view: TableView | None = None
        """The newest table; None before the first."""
        self._leave_ms = 0
        self._watching: asyncio.Task[None] | None = None
        self._patience: asyncio.Timeout | None = None
        """Limits the wait for the next message of the watched replica. None before its first one: until then `watched`
        is of the former replica, whose silence must not end this watch."""
        self._unheard = LastingTrouble(after_s=0)
        self._older_since_s: float | None = None
        """Since when replicas that know their leader have had only older tables than this router."""
        self.watched: Watched | None = None
        """None before the first message of any replica."""
        self.trouble = NOT_STARTED
        """Why the last watch ended."""

    def start(self) -> None:
        """Begin to follow the tables. Idempotent."""
        if self._watching is None:
            self.view, self.trouble = None, "no replica has answered"
            self._watching = asyncio.ensure_future(self._watch())

    def cancel(self) -> asyncio.Task[None] | None:
        """End the watch. Returns its task, which closes the connection. Idempotent."""
        watching, self._watching = self._watching, None
        if watching is not None:
            watching.cancel()
        return watching

    async def stop(self) -> None:
        """End the watch, and wait until it has closed its connection. Idempotent."""
        watching = self.cancel()
        if watching is not None:
            await asyncio.gather(watching, return_exceptions=True)

    async def changed(self, timeout_s: float) -> None:
        """Wait until another table is installed, or the time is over. The client does so when a call was not served."""
        self._leave_if_silent()
        await self._changes.wait(timeout_s)

    def _leave_if_silent(self) -> None:
        """Watch another replica if the present one has been silent for a while: it may be frozen or cut off."""
        if self.watched is None or self._patience is None or self._patience.expired():
            return
        if self._system.clock.now_ms() - self.watched.heard_ms >= 1000 * WATCH_BEGIN_S:
            self._patience.reschedule(asyncio.get_running_loop().time())

    async def _watch(self) -> None:
        failures = 0
        while True:
            address = self._replicas.next()
            heard = self.watched
            try:
                await self._watch_at(address)
                self.trouble = f"{address} has lost its leader"
            except (StatusError, TableError, DecodeError, ValueError, TimeoutError) as error:
                reason = error.text if isinstance(error, StatusError) else str(error)
                self.trouble = f"{address}: {with_advice(reason) or 'silent'}"
                if isinstance(error, StatusError) and self._replicas.follow(error.text):
                    failures = 0
            log.debug("a watch ended", namespace=self.namespace, reason=self.trouble)
            spoke = self.watched is not None and self.watched is not heard and self.watched.leader_known
            failures = 0 if spoke else failures + 1
            if failures >= len(self._replicas) and self._unheard.failed(asyncio.get_running_loop().time()):
                log.warning("no replica sends this router tables", namespace=self.namespace, reason=self.trouble)
            await asyncio.sleep(0.05 if address in self._replicas.former else min(0.05 * 2 ** min(failures, 5), 1.0))

    async def _watch_at(self, address: str) -> None:
        """Follow one replica for as long as it knows a leader."""
        channel = self._system.wire.dial(
            address, message_bytes=convert.MESSAGE_BYTES_MAX, certificates=self._certificates
        )
        try:
            await self._follow(address, channel.stream(WATCH))
        finally:
            await channel.close()

    async def _follow(self, address: str, call: StreamCall) -> None:
        view = self.view
        request = host_pb2.WatchRequest(
            namespace=self.namespace,
            protocol_version=convert.PROTOCOL_VERSION,
            have_version=view.version if view is not None else 0,
            have_digest=view.digest if view is not None else b"",
        )
        try:
            async with TimeLimit(WATCH_BEGIN_S):
                await call.write(request.SerializeToString())
                await call.end_writing()
            async with TimeLimit(WATCH_BEGIN_S):
                payload = await call.read()
            while payload is not None:
                update = host_pb2.WatchUpdate.FromString(payload)
                self._leave_ms = update.leave_ms
                if update.HasField("table"):
                    delta = convert.delta_record(update.table)
                    if update.leader_known:
                        self._leave_lost_cluster(delta)
                    self._install(delta)
                if update.leader_known:
                    self._older_since_s = None
                    if self._unheard.succeeded():
                        log.warning("a replica sends this router tables now", replica=address)
                now_ms = self._system.clock.now_ms()
                self.watched = Watched(address, update.applied_index, update.leader_known, now_ms)
                if not update.leader_known:
                    return
                async with TimeLimit(update.silence_ms / 1000) as self._patience:
                    payload = await call.read()
        finally:
            self._patience = None
            call.close()

    def _leave_lost_cluster(self, delta: TableDelta) -> None:
        """Forget the installed table if it is of a cluster that began anew without its data, or that another one has
        replaced at its addresses. A replica that only lags behind its leader catches up in OLDER_TABLES_S."""
        if self.view is None or delta.to_version > self.view.version:
            return
        now_s = asyncio.get_running_loop().time()
        if self._older_since_s is None:
            self._older_since_s = now_s
        if now_s - self._older_since_s >= OLDER_TABLES_S:
            log.warning("the cluster has lost its data, and this router begins anew", reason=self.trouble)
            self.view = None

    def _install(self, delta: TableDelta) -> None:
        before = self.view if self.view is not None else empty_view(delta.slot_bits)
        # No host has joined a new namespace yet: its table is the empty one, to which no delta leads.
        self.view = empty_view(delta.slot_bits) if delta.to_version == before.version == 0 else patch(before, delta)
        self._changes.notify()
        self._installed(self.view, self._leave_ms)


class Router:
    """Calls actors of one namespace without hosting any: watches the tables at some replica.

        async with Router() as router:
            count = await router.client.actor(Cart, "alice").add("sku-1", quantity=2)

    `cluster`: as for `Host`.
    """

    def __init__(
        self,
        *,
        cluster: str | None = None,
        namespace: str = "default",
        tls: HostTls | None = None,
        calls: CallSettings | None = None,
        system: System | None = None,
    ) -> None:
        certificates, system = RenewedCertificates(tls) if tls is not None else None, system or System()
        if certificates is not None:
            _check_certificate(certificates, _namespace(namespace))
        self._watch = TableWatch(_namespace(namespace), _replicas(cluster), certificates, system, self._installed)
        self.client = Client(namespace, self._watch, system, calls or CallSettings(), certificates)

    async def __aenter__(self) -> Self:
        check_not_forked()
        check_threads()  # here, because nobody sees what the watch raises
        self.client.loop = asyncio.get_running_loop()
        self._watch.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._watch.stop()
        finally:
            await self.client.close()

    def _installed(self, view: TableView, leave_ms: int) -> None:
        self.client.follow(view, leave_ms)

    @property
    def view(self) -> TableView | None:
        """The newest table; None before the first."""
        return self._watch.view

    @property
    def watched(self) -> Watched | None:
        """How old the tables may be; None before the first message of any replica."""
        return self._watch.watched

    @property
    def trouble(self) -> str:
        """Why the last connection to a replica ended."""
        return self._watch.trouble

    async def ready(self, timeout_ms: int = 10_000) -> None:
        """Return once this router knows where actors are. Calls wait for that by themselves, within their deadlines.

        Raises:
            NotServedError: it does not know that in time. The message says why.
        """
        ends = asyncio.get_running_loop().time() + timeout_ms / 1000
        while self.view is None:
            left_s = ends - asyncio.get_running_loop().time()
            if left_s <= 0:
                text = f"no placement server has answered in {timeout_ms} ms: {self.trouble}"
                raise NotServedError(text)
            await self._watch.changed(left_s)
