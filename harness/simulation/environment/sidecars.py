"""Connects simulated Dapr sidecars (harness/dapr) to the simulated cluster, under policy `barrier`."""

import asyncio
from contextlib import suppress
from random import Random

from attrs import define, field

from callboard.server.settings import SidecarSettings as ServiceSettings
from callboard.testing.virtual_time import Process
from callboard.transport import Transport
from harness.checkers.violation import PropertyViolation
from harness.dapr.checks import OrderChecker
from harness.dapr.events import SidecarSettings, SidecarSpec
from harness.dapr.heartbeat import HeartbeatSidecar
from harness.dapr.protocol import SidecarProtocol
from harness.dapr.shell import Connector, Sidecar
from harness.dapr.tables import TableHost, build_tables

NAMESPACE = "dapr"
VIRTUAL_NODES = 10
TYPE_SETS = (("T1",), ("T1", "T2"), ("T2", "T3"), ())
SERVICE = ServiceSettings(
    replication_factor=VIRTUAL_NODES, round_timeout_ms=1000, member_grace_ms=4000, repeat_push_ms=6000
)
SETTINGS = SidecarSettings(
    dissemination_timeout_s=5,
    open_failed_pause_s=0.2,
    refused_pause_s=0.1,
    heartbeat_s=0.5,
    reconnect_pause_s=0.3,
    fail_safe_s=5,
)


class SidecarProcess(Process):
    """A sidecar process, from start to exit."""

    sidecar: Sidecar


@define(eq=False)
class Sidecars:
    """All sidecars of a run. `checks` sees every order that reaches any of them."""

    addresses: tuple[str, ...]
    processes: list[SidecarProcess] = field(init=False, factory=list)
    """The sidecars that should be running."""
    checks: OrderChecker = field(init=False, factory=OrderChecker)

    def check(self) -> None:
        """Raise PropertyViolation if an order was wrong."""
        for violation in self.checks.violations:
            name, _, text = violation.partition(": ")
            raise PropertyViolation(name, text)

    def start[Kind: SidecarProtocol](
        self, name: str, transport: Transport, random: Random, types: tuple[str, ...], kind: type[Kind]
    ) -> tuple[SidecarProcess, Kind]:
        """Start a process, and return it with its protocol, which has not begun yet."""
        process = SidecarProcess(name)
        self.processes.append(process)
        spec = SidecarSpec(f"{name}:80", "app", types, NAMESPACE)
        protocol = kind(spec, len(self.addresses), SETTINGS, random)
        connector = Connector(self.addresses, transport)
        self.checks.forget(spec)
        process.sidecar = Sidecar(protocol, connector, self.checks)

        async def run() -> None:
            process.sidecar.start()

        process.start(run())
        return process, protocol

    def stop(self, process: SidecarProcess) -> asyncio.Task[None]:
        """Let a sidecar close its stream, as after SIGTERM."""

        async def close() -> None:
            with suppress(TimeoutError):  # a fault may block the server's response
                await process.sidecar.stop()

        self.processes.remove(process)
        return process.start(close())

    def change_types(self, process: SidecarProcess, types: tuple[str, ...]) -> None:
        """Make a sidecar report different actor types."""

        async def change() -> None:
            process.sidecar.change_types(*types)

        process.start(change())

    def find_problem(self, members: dict[str, tuple[str, ...]], version: int) -> str:
        """Return the first unmet convergence condition, or an empty string.

        Args:
            members: The committed actor types, by sidecar name.
            version: The committed table version.
        """
        protocols = [process.sidecar.protocol for process in self.processes]
        specs = {protocol.spec.name: protocol.spec for protocol in protocols if protocol.spec.actor_types}
        if members != {name: spec.actor_types for name, spec in specs.items()}:
            return f"members are {members}, not {sorted(specs)}"
        hosts = ((TableHost(spec.name, spec.app_id), spec.actor_types) for spec in specs.values())
        digest = build_tables(hosts, VIRTUAL_NODES).digest
        for protocol in protocols:
            if isinstance(protocol, HeartbeatSidecar) and protocol.wedged:
                continue  # a Dapr 1.16 bug that no server can fix: its fail-safe fired before a late unlock
            if not protocol.settled:
                return f"{protocol.spec.name} is not connected, or locked"
            if specs and (protocol.digest != digest or protocol.table_version != version):
                return f"{protocol.spec.name} has table {protocol.table_version} of {version}"
        return ""
