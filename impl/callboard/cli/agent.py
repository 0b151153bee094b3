"""`callboard agent`: holds shards on behalf of a service in any language."""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import click
from attrs import frozen

from callboard.agent.agent import Agent
from callboard.agent.http import AgentServer
from callboard.agent.settings import AgentSettings
from callboard.cli.child import Child, settle_option
from callboard.cli.types import Addresses, HostPort, Label, Name, Text, make_command_argument
from callboard.core.state.shards import SHARDS_MAX
from callboard.core.state.slot_records import WEIGHT_DEFAULT, WEIGHT_MAX
from callboard.placement.settings import (
    check_certificate,
    check_name,
    choose_namespace,
    choose_tls,
    inspect_own_certificate,
    make_default_name,
    read_workload,
)
from callboard.system import System
from callboard.transport.identity import HostIdentity
from callboard.transport.listener import AddressError
from callboard.transport.tls import CertificateReloader, TlsFileError, TlsFiles, log_problems
from callboard.util.addresses import LOOPBACK, REPLICA_DEFAULT, REPLICAS_VARIABLE, is_unspecified, join_host_port
from callboard.util.logs import get_logger, set_default_level
from callboard.util.portability import can_supervise, raise_descriptor_limit
from callboard.util.stderr import queue_stderr
from callboard.util.validation import SettingError
lazy from callboard.agent.metrics import AgentMetrics
lazy from callboard.placement.monitoring import create_port

log = get_logger(__name__)

NAMESPACE_DEFAULT = "shards"
PORT_DEFAULT = 50015
VARIABLE = "CALLBOARD_AGENT"
LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warn": logging.WARNING, "error": logging.ERROR}


@click.command(context_settings={"allow_interspersed_args": False})
@click.option(
    "--namespace",
    type=Name(),
    help=f"The service's namespace.  [default: $CALLBOARD_NAMESPACE, the certificate's, or {NAMESPACE_DEFAULT}]",
)
@click.option("--shards", type=click.IntRange(1, SHARDS_MAX), help="The number of shards, which can never change.")
@click.option("--advertise", type=HostPort(), help="The service's address. Without it, the agent only routes.")
@click.option(
    "--listen",
    type=Text(),
    metavar="HOST:PORT|unix:PATH",
    help=f"Loopback address or socket to serve on.  [default: {LOOPBACK}:{PORT_DEFAULT}; with COMMAND, a free port]",
)
@click.option("--all-users", is_flag=True, help="Admit every user of this machine or pod, not only the agent's own.")
@click.option("--name", type=Name(), help="Unique name, to which shards return.  [default: HOSTNAME-PORT]")
@click.option(
    "--weight",
    type=click.IntRange(1, WEIGHT_MAX),
    default=WEIGHT_DEFAULT,
    show_default=True,
    help="Share of the shards, relative to the other agents' weights.",
)
@click.option("--label", "labels", type=Label(), multiple=True, help="Lets operators select this agent. Repeatable.")
@click.option(
    "--no-handoff",
    is_flag=True,
    help="Exit without leaving. The shards then wait for this name, unserved, until the failure timeout.",
)
@settle_option("the service's death", "Use 0 if all of them do.")
@click.option("--metrics", type=HostPort(), help="Address for /healthz, /readyz and Prometheus metrics.")
@click.option(
    "--address",
    "cluster",
    type=Addresses(),
    default=REPLICA_DEFAULT,
    show_default=True,
    envvar=REPLICAS_VARIABLE,
    help="Replica addresses.",
)
@click.option("--log-level", type=click.Choice(LEVELS), default="info", show_default=True, help="Lowest level to log.")
@make_command_argument(required=False)
def agent(*, command: tuple[str, ...], listen: str | None, log_level: str, **flags: Any) -> None:
    """Hold shards for a service in any language.

    The service polls POST /v1/lease for its shards, and routers poll GET /v1/owners. For mutual TLS with the replicas,
    set CALLBOARD_TLS_CA_FILE, CALLBOARD_TLS_CERT_FILE and CALLBOARD_TLS_KEY_FILE.

    With COMMAND, the agent runs the service, and exits with its status. COMMAND finds the agent's address in
    CALLBOARD_AGENT and, unless it is set already, the port of --advertise in PORT. If it dies, its shards move without
    waiting for its lease. That needs Linux.

    On SIGTERM or SIGINT, the agent hands off all shards, and then sends SIGTERM to COMMAND. A second signal skips the
    wait. Other signals are forwarded as by `callboard run`.

    Example: callboard agent --namespace kv --shards 12 --advertise 10.0.0.5:7000 -- ./kv
    \f

    Raises:
        click.ClickException: A setting is unusable, or the cluster refuses this agent.
        click.UsageError: The options contradict each other.
    """
    if command and not can_supervise():
        raise click.UsageError(
            "COMMAND needs Linux with subreapers. Start the agent and the service separately instead."
        )
    try:
        tls = choose_tls(None, os.environ)
        settings = _choose_settings(flags, tls)
        child = Child() if command else None  # before any thread starts
        queue_stderr()
        set_default_level(LEVELS[log_level])
        listen = f"{LOOPBACK}:{0 if command else PORT_DEFAULT}" if listen is None else listen
        process = _Process(settings, tls, listen, flags["all_users"], flags["metrics"], flags["settle_ms"])
        sys.exit(asyncio.run(process.run(child, command)))
    except (SettingError, TlsFileError, AddressError) as error:
        raise click.ClickException(str(error)) from None


def _choose_settings(flags: dict[str, Any], tls: TlsFiles | None) -> AgentSettings:
    """Check the options, and fill in the defaults. Raises click.UsageError, SettingError and TlsFileError."""
    namespace = choose_namespace(flags["namespace"], tls, os.environ, default=NAMESPACE_DEFAULT)
    if namespace == "default" and flags["namespace"] is None:
        raise click.UsageError(
            "CALLBOARD_NAMESPACE or the certificate names the namespace default, which Python hosts could no longer "
            "use. Name another one, or confirm it with --namespace default."
        )
    address = name = ""
    if flags["advertise"] is not None:
        address = join_host_port(*flags["advertise"])
        if flags["shards"] is None:
            raise click.UsageError("--advertise needs --shards, the number of shards that the service is written for.")
        if is_unspecified(flags["advertise"][0]):
            raise click.UsageError(f"--advertise: routers cannot dial {address}. Give an address that they can reach.")
        name = check_name("--name", flags["name"] or make_default_name(address, read_workload(tls) if tls else ""))
    return AgentSettings(
        cluster=flags["cluster"],
        namespace=namespace,
        shards=flags["shards"] or 0,
        name=name,
        address=address,
        weight=flags["weight"],
        labels=dict(flags["labels"]),
        hands_off=not flags["no_handoff"],
    )


@frozen
class _Process:
    """Starts and stops the parts of an agent's process."""

    settings: AgentSettings
    tls: TlsFiles | None
    listen: str
    all_users: bool
    metrics: tuple[str, int] | None
    settle_ms: int

    async def run(self, child: Child | None, command: tuple[str, ...]) -> int:
        """Serve until a signal arrives or the command exits.

        Returns:
            The exit status.

        Raises:
            click.ClickException: The cluster refuses this agent.
        """
        environment = dict(os.environ)  # for the command, which may use gRPC itself
        # gRPC prints each GOAWAY frame, as after a freeze, which the agent already reports. It reads this on import.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        settings, system = self.settings, System()
        identity = HostIdentity.for_host(settings.namespace, settings.name) if settings.name else None
        certificates = CertificateReloader(self.tls, identity) if self.tls else None
        if certificates is not None:
            check_certificate(certificates, settings.namespace, settings.name or None)
        inspect_certificate = partial(inspect_own_certificate, self.tls, identity, system.clock)
        agent = Agent(settings, system, certificates)
        server = AgentServer(agent, all_users=self.all_users, has_command=child is not None)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(server.stop)
            stack.push_async_callback(agent.stop)
            address = await server.start(self.listen)
            if self.metrics is not None:
                collector = AgentMetrics(agent, inspect_certificate)
                port = create_port(collector, certificates, agent.explain_unhealthy, agent.explain_unready)
                stack.push_async_callback(port.stop)
                await port.start("--metrics", *self.metrics)
            if self.tls is not None:
                stack.callback(
                    asyncio.ensure_future(log_problems(lambda: inspect_certificate()[1], log.warning)).cancel
                )
            agent.start()
            log.info("listening for polls", address=address, namespace=settings.namespace)
            if child is not None:
                defaults = {"PORT": settings.address.rpartition(":")[2]} if settings.address else {}
                child.start(command, {**defaults, **environment, VARIABLE: address}, is_detached=True)
            raise_descriptor_limit()  # for routers; the command keeps the limit that it was given
            status = await (self._serve(agent) if child is None else self._supervise(agent, child))
        if agent.failure:
            raise click.ClickException(agent.failure)
        return status

    async def _serve(self, agent: Agent) -> int:
        signals = asyncio.Event()
        _catch_stop_signals(signals)
        await _hand_off_when_asked(agent, signals)
        return 0

    async def _supervise(self, agent: Agent, child: Child) -> int:
        signals = asyncio.Event()

        async def stop_command() -> None:
            await _hand_off_when_asked(agent, signals)
            if agent.failure:  # the command may take long to exit
                log.error("stopping the command, because this agent cannot serve")
            while True:
                signals.clear()
                child.send_signal(signal.SIGTERM)
                await signals.wait()

        stopping = asyncio.ensure_future(stop_command())
        try:
            status = await child.wait(on_stop_signal=signals.set)
        finally:
            stopping.cancel()
        if (session := agent.session) is not None and agent.settings.hands_off:
            _catch_stop_signals(signals)
            await asyncio.sleep(self.settle_ms / 1000)
            signals.clear()  # a signal that came with the command's death is no reason to skip the handoff
            agent.record_death()
            if not session.is_descendant:
                log.warning("the shards wait for their deadline, because a poll did not provably come from the command")
            await _wait_for_first(signals.wait(), agent.leave("the command has exited"))
        return status


def _catch_stop_signals(signals: asyncio.Event) -> None:
    """Set the event for each SIGTERM and SIGINT. A `Child` blocks them, and takes them only while its command runs."""
    numbers = signal.SIGTERM, signal.SIGINT
    for number in numbers:
        asyncio.get_running_loop().add_signal_handler(number, signals.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)


async def _hand_off_when_asked(agent: Agent, signals: asyncio.Event) -> None:
    """Wait for a signal or a failure, and then until the agent has left or another signal arrives."""
    await _wait_for_first(signals.wait(), agent.failed())
    signals.clear()
    await _wait_for_first(signals.wait(), agent.leave("the agent is stopping"))


async def _wait_for_first(*waits: Coroutine[object, object, object]) -> None:
    tasks = [asyncio.ensure_future(each) for each in waits]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
