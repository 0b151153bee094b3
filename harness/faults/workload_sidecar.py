"""A host under policy `barrier`: a simulated sidecar of Dapr 1.18 that speaks Dapr's gRPC protocol to real replicas.

It runs no actors. It traces the orders that it receives and the actor ids that it would serve (see NOTES.md).
"""

import argparse
import asyncio
import os
import signal
from contextlib import suppress
from functools import cache
from random import Random
from typing import override

from harness.dapr.checks import OrderChecker
from harness.dapr.events import SidecarSettings, SidecarSpec
from harness.dapr.modern import ModernSidecar
from harness.dapr.shell import Connector, Sidecar
from harness.dapr.tables import Order
from harness.faults.samples import ACTOR_TYPE, SAMPLE_PERIOD_S, SAMPLED_IDS, digest_owners
from harness.faults.workload_host import LEAVE_TIMED_OUT, NAMESPACE, Trace
from spec.model import ring


class TracedOrders(OrderChecker):
    """Traces each order with the rules that it violates, and each new table."""

    def __init__(self, trace: Trace) -> None:
        super().__init__()
        self._trace = trace
        self._table: tuple[int, str] | None = None

    @override
    def on_order(self, spec: SidecarSpec, attempt: int, order: Order) -> None:
        super().on_order(spec, attempt, order)
        fields = {"host": spec.name, "version": order.version}
        self._trace.write("order", operation=order.operation, violations=self.violations, **fields)
        self.violations.clear()
        if order.operation == "update" and order.tables and self._table != (order.version, order.tables.digest):
            self._table = (order.version, order.tables.digest)
            self._trace.write("table", incarnation=os.getpid(), digest=order.tables.digest, **fields)


@cache
def find_owners(hosts: frozenset[str]) -> list[str | None]:
    """Return the owners of SAMPLED_IDS by the reference model's ring, which shares no code with the server's."""
    return [ring.owner(each, hosts) for each in SAMPLED_IDS]


async def run(options: argparse.Namespace) -> int:
    """Follow the tables until SIGTERM, then close the stream. Returns the exit code."""
    trace = Trace(os.open(options.trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644))
    addresses, spec = tuple(options.cluster.split(",")), SidecarSpec(options.name, "app", (ACTOR_TYPE,), NAMESPACE)
    protocol = ModernSidecar(spec, len(addresses), SidecarSettings(), Random(spec.name))
    sidecar, stopping = Sidecar(protocol, Connector(addresses), TracedOrders(trace)), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    sidecar.start()
    while not stopping.is_set():
        # A sidecar that is locked or disconnected routes no calls.
        owners = find_owners(protocol.tables.host_names) if protocol.tables and protocol.settled else []
        serves = [number for number, owner in enumerate(owners) if owner == spec.name]
        trace.write(
            "placement", process=spec.name, version=protocol.table_version, owners=digest_owners(owners), serves=serves
        )
        await asyncio.sleep(SAMPLE_PERIOD_S)
    with suppress(TimeoutError):
        await sidecar.stop()
        return 0
    return LEAVE_TIMED_OUT


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("name", "listen", "cluster", "trace"):
        parser.add_argument(f"--{name}", required=True)
    raise SystemExit(asyncio.run(run(parser.parse_args())))
