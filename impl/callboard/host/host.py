"""`Host`, which an application embeds to run actors. It constructs, starts and stops the parts of a host."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Coroutine, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeVar

from callboard.core.hosts.connection import ClusterReplaced, ConnectionEffect, Left, Welcomed
from callboard.core.hosts.host_events import Stopped, TableInstalled
from callboard.core.hosts.messages import Hello
from callboard.core.state.table_view import TableView
from callboard.core.state.versions import Policy
from callboard.host import supervisor
from callboard.host.actor import notebooks
from callboard.host.actor.base import Actor
from callboard.host.actor.definition import build_actor_types
from callboard.host.client.client import Client
from callboard.host.common.errors import BusyError, HostStoppedError, StoreUnavailableError
from callboard.host.common.invocation import Invocation
from callboard.host.common.logs import get_logger
from callboard.host.common.validation import SettingError
from callboard.host.health import Health
from callboard.host.membership import Membership
from callboard.host.probes import Prober
from callboard.host.router import TableWatch
from callboard.host.runtime.activation import describe_turns
from callboard.host.runtime.driver import HostRefusedError, HostRunner
from callboard.host.runtime.runtime import Runtime
from callboard.host.service import ActorService
from callboard.host.settings import Endpoint, HostSettings, HostTls, check_namespace, parse_cluster, read_workload
from callboard.host.stores.base import StateStore, check_store
from callboard.host.stores.sqlite import SqliteStore
from callboard.host.sync import HostInThread, SyncRouter
from callboard.port_probe import PortProbe
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.system import System
from callboard.transport.identity import HostIdentity
from callboard.transport.listener import AddressError
from callboard.transport.tls import CertificateReloader, TlsFileError, log_problems
from callboard.util.addresses import parse_host_port
from callboard.util.log_throttle import LogThrottle, NotYetError
from callboard.util.signals import cancel_on_signals, on_signal
from callboard.version import VERSION

if TYPE_CHECKING:
    from callboard.host.metrics import HostMetrics
    from callboard.transport.http import HttpPort

log = get_logger(__name__)

Result = TypeVar("Result")
REOPEN_S = 1.0
"""Between two attempts to open a state store whose server does not answer yet."""
TURNS_NAMED_AFTER_S = 2.0
"""A host that leaves logs the turns that it waits for, unless it is gone within this time (usually 1.5 s)."""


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
    127.0.0.1:50005. `actors`: the actor classes and `owned` functions that the host runs.
    `name`: by default HOSTNAME-PORT, and with `tls`
    WORKLOAD/HOSTNAME-PORT, where WORKLOAD is the name in the certificate.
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
        self.namespace = check_namespace(namespace)
        try:
            self.policy = convert.parse_policy(policy)
        except ValueError as error:
            raise SettingError(str(error)) from None
        self._endpoint = Endpoint(listen, advertise, name, read_workload(tls) if tls and name is None else "")
        self.store: StateStore = store if store is not None else SqliteStore(Path("callboard-state.db"))
        check_store(self.store)
        self._cluster = parse_cluster(cluster)
        self._tls = tls
        self._certificates = CertificateReloader(tls, HostIdentity.for_host(self.namespace, self.name)) if tls else None
        self._kinds = build_actor_types(actors)
        self._began = self._has_store = False
        self._interrupted = False
        """Whether Ctrl-C ended `serve_until_signal`."""
        self._watch = TableWatch(namespace, self._cluster, self._certificates, self._system, self._follow_watch)
        """Follows the tables while this host is no member."""
        self.membership = Membership(
            namespace=namespace,
            policy=self.policy,
            cluster=self._cluster,
            store=self.store,
            certificates=self._certificates,
            system=self._system,
            watch=self._watch,
            apply_effect=self.apply_effect,
            load=self.report_load,
            on_loop_end=self.kill,
        )
        self.client = Client(
            namespace, self.membership, self._system, self.settings.calls, self._certificates, self._call_local
        )
        self.runtime = Runtime(
            namespace=namespace,
            kinds=self._kinds,
            system=self._system,
            store=self.store,
            limits=self.settings.limits,
            placement=self.membership,
            client=self.client,
        )
        for each in self.runtime.owned:
            if self.policy is not Policy.EXCLUSIVE:
                raise SettingError(f"policy: @owned({each.type_name!r}) needs 'exclusive', not {self.policy.value!r}")
            if store is None:
                raise SettingError(f"store: @owned({each.type_name!r}) needs a state store that all hosts share")
        self._health = Health(
            namespace=namespace,
            endpoint=self._endpoint,
            tls=tls,
            clock=self._system.clock,
            membership=self.membership,
            stats=self.runtime.stats,
            pool=self.client.pool,
        )
        self._service = ActorService(
            namespace=namespace,
            endpoint=self._endpoint,
            settings=self.settings,
            certificates=self._certificates,
            system=self._system,
            membership=self.membership,
            dispatcher=self.runtime.dispatcher,
            client=self.client,
            health=self._health,
        )
        self._prober = Prober(
            membership=self.membership,
            store=self.store,
            ports=PortProbe(self._system.transport, self._certificates, namespace),
            dial=self.settings.calls.dial,
            system=self._system,
        )
        self._metrics_port: HttpPort | None = None
        self._watching_certificate: asyncio.Task[None] | None = None

    @property
    def name(self) -> str:
        """The host's name in its namespace."""
        return self._endpoint.name

    @property
    def address(self) -> str:
        """HOST:PORT at which others dial this host. With port 0, `start` sets the real port."""
        return self._endpoint.address

    # -- life cycle --------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        with cancel_on_signals():
            await self.start()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        stopped = self.membership.failure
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
        if supervisor.is_dead():
            raise HostStoppedError("`callboard run` or `callboard dev`, which started this program, was killed")
        self.client.bind_loop()
        self._open_stores.append(self.store)  # first: a host that stops meanwhile must not close it
        try:
            with self.membership.expect_join():
                store_id = await self._open_store()
        except BaseException:
            self._open_stores.remove(self.store)
            raise
        self._began = self._has_store = True
        self.runtime.table.capture_variables()
        try:
            await notebooks.register_host(
                self, [kind.actor_class for kind in self._kinds.values()], self.settings.leave_timeout_ms
            )
            if self.settings.metrics is not None:
                self._metrics_port = self.metrics.create_port(self._certificates)
                await self._metrics_port.start("metrics", *parse_host_port(self.settings.metrics, port_min=0))
            self._health.bind_loop()
            await self._service.start()
            if self._tls is not None:
                watching = log_problems(lambda: self._health.inspect_certificate()[1], log.warning)
                self._watching_certificate = asyncio.ensure_future(watching)
            for each in self.runtime.owned:
                await each.start()
            description = host_pb2.HostDescription(
                address=self.address,
                actor_types=self._kinds,
                labels=self.settings.labels,
                weight=self.settings.weight,
                store_id=store_id,
                callboard_version=VERSION,
                process_id=self._system.process_id(),
            )
            await self.membership.start(convert.build_host_record(self.name, description, process="-"))
            self._prober.start()
        except BaseException:
            await self.kill()
            raise

    async def _open_store(self) -> str:
        """Open the store, as soon as its server answers, and return the store's id. Raises StoreUnavailableError."""
        throttle = LogThrottle(after_s=0)
        while True:
            try:
                return await self.store.open()
            except NotYetError as error:
                if throttle.record_failure(self._system.clock.now_ms() / 1000):
                    text = "this host cannot start before its state store answers, and tries again"
                    log.warning(text, host=self.name, reason=str(error))
            await asyncio.sleep(REOPEN_S)

    async def leave(self) -> bool:
        """Give all actors to other hosts, wait for their last turns, and leave. Calls wait for the new owners.

        Returns whether all turns ended in time (`leave_timeout_ms`). Idempotent.
        """
        self.client.check_loop()
        done = True
        await self.membership.stop_rejoining()
        if self.membership.has_started and self._service.is_listening:
            self.runtime.executor.begin_leaving()
            waiting = asyncio.get_running_loop().call_later(TURNS_NAMED_AFTER_S, self._log_running_turns)
            try:
                done = await self.membership.leave(self.settings.leave_timeout_ms)
            finally:
                waiting.cancel()
            if self.runner.deregistration_confirmed:
                await self._service.linger()
        # This host now refuses all calls. If it cut them off, their callers would not learn that they did not run.
        await self._stop(self.settings.leave_timeout_ms if done else self.settings.stop_grace_ms)
        return done

    def _log_running_turns(self) -> None:
        """Log what this host waits for before it leaves."""
        turns, text = describe_turns(self.runtime.table), "this host leaves, and waits for its last turns"
        if turns:
            text += "; Ctrl-C again cancels them" if self._interrupted else ""
            log.warning(text, host=self.name, turns=turns, longest_wait_s=self.settings.leave_timeout_ms / 1000)

    async def kill(self) -> None:
        """Stop at once. Other hosts get the actors only when the cluster has removed this silent host. Idempotent."""
        self.client.check_loop()
        await self._stop(self.settings.stop_grace_ms)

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
        notebooks.unregister_host(self)
        await self.membership.stop()
        await self._prober.stop()
        if self._watching_certificate is not None:
            self._watching_certificate.cancel()
        await self.runtime.close()
        if self._has_store:
            self._has_store = False
            self._open_stores.remove(self.store)
            if self.store not in self._open_stores:
                await self.store.close()
        await self._service.stop(calls_grace_ms)  # last: `callboard dev` takes a host that does not listen for dead
        if self._metrics_port is not None:
            await self._metrics_port.stop()
        await self.client.close(calls_grace_ms)
        await self._watch.stop()  # after the client, whose calls start the watch when they are not served

    async def serve_until_signal(self) -> None:
        """Return at SIGTERM or SIGINT, or when this host has stopped for good. The end of `async with` then leaves.

        A SIGINT that follows, as by another Ctrl-C, cancels the turns for which `leave` waits.
        """
        asked = asyncio.Event()

        def interrupted() -> None:
            if asked.is_set():
                self.runner.skip_drain()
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
        return await self.membership.stopped()

    @cached_property
    def metrics(self) -> HostMetrics:
        """For a registry of the application: `prometheus_client.REGISTRY.register(host.metrics)`."""
        from callboard.host.metrics import HostMetrics  # with an HTTP server, which few hosts need

        stats, deliveries = self.runtime.stats, self.runtime.reminders.delivery.count_running
        return HostMetrics(
            stats,
            self.client.stats,
            self.membership.get_contact,
            deliveries,
            self._health,
            failure=self._service.get_failure,
            owned=self.runtime.owned,
        )

    @property
    def runner(self) -> HostRunner:
        """Keeps this host a member. Raises RuntimeError before `start`."""
        return self.membership.runner

    @property
    def view(self) -> TableView | None:
        """The newest table. While this host is no member, the one that a replica sent last."""
        return self.membership.view

    @property
    def incarnation(self) -> int:
        """The number that the cluster gave this process when it joined; 0 before."""
        return self.membership.incarnation

    # -- callbacks that connect the parts ----------------------------------------------------------------

    def _call_local(self, call: Invocation) -> Awaitable[bytes]:
        dispatcher, timeout_ms = self.runtime.dispatcher, call.deadline_ms - self._system.clock.now_ms()
        if reason := dispatcher.screen(call.actor_type, call.actor_id, call.method, timeout_ms, call.chain.path):
            raise BusyError(reason)
        return dispatcher.call(call)

    def _follow_watch(self, view: TableView, leave_ms: int) -> None:
        self.client.set_cluster(self._watch.cluster_id)
        self._follow_table(view, leave_ms)

    def _follow_table(self, view: TableView, leave_ms: int) -> None:
        self.client.follow(view, leave_ms, is_debugged=self.membership.is_debugged)

    def report_load(self) -> host_pb2.Load:
        """The host's load, which replicas show to operators."""
        moved = [
            host_pb2.MovedTurn(actor_type=kind, actor_id=actor_id, method=method, runs_ms=runs_ms)
            for kind, actor_id, method, runs_ms in self.runtime.handoff.list_moved_turns()
        ]
        keys = []
        for each in self.runtime.owned:
            running, waiting = each.count_keys()
            keys.append(host_pb2.KeyCounts(actor_type=each.type_name, running=running, waiting=waiting))
        turns = self.runtime.stats.turns
        self._health.sample(turns)
        return host_pb2.Load(
            actors=len(self.runtime.table),
            turns=turns,
            moved=moved,
            keys=keys,
            problems=[
                *self.runtime.reminders.delivery.describe_lost_attempts(),
                *(problem for each in self.runtime.owned for problem in each.describe_problems()),
            ],
        )

    def apply_effect(self, effect: ConnectionEffect) -> None:
        """Carry out what the host's protocol decided about actors, tables and this host."""
        self.runtime.apply_effect(effect)
        match effect:
            case TableInstalled() | ClusterReplaced():
                self._on_table_installed()
            case Welcomed(hello):
                self._notify_supervisor(hello)
            case Left(is_heard=True):
                self._notify_supervisor(None)

    def _notify_supervisor(self, hello: Hello | None) -> None:
        supervisor.report_host(self.namespace, self.name, hello, self.runner.connection.replicas.addresses, self._tls)

    def _on_table_installed(self) -> None:
        self.membership.adopt_table()
        self.client.set_cluster(self.membership.cluster_id)
        if self.view is not None:
            self._follow_table(self.view, self.membership.protocol.settings.leave_ms)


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
