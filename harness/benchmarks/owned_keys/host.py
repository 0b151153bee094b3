"""A host with default settings that traces when its keys start and end, and when it loses its lease."""

from __future__ import annotations

import argparse
import os

from callboard.core.hosts.connection import ConnectionEffect
from callboard.core.hosts.host_events import Ended, EndReason
from callboard.host import Host, OwnedKey, PostgresStore, owned, run
from harness.faults.workload_host import Trace


async def main() -> None:
    """Serve until SIGTERM."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("name", "listen", "cluster", "trace", "store", "keys"):
        parser.add_argument(f"--{name}", required=True)
    options = parser.parse_args()
    trace = Trace(os.open(options.trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644))

    @owned("Tenant", keys=map(str, range(int(options.keys))))
    async def hold(key: OwnedKey) -> None:
        trace.write("start", key=key.name)
        try:
            await key.wait_until_leaving()
        finally:
            trace.write("end", key=key.name)

    class LeaseTracingHost(Host):
        def apply_effect(self, effect: ConnectionEffect) -> None:
            if isinstance(effect, Ended) and effect.reason is EndReason.LEASE:
                trace.write("lost_lease")
            super().apply_effect(effect)

    store = PostgresStore(options.store)
    async with LeaseTracingHost(
        name=options.name, listen=options.listen, cluster=options.cluster, actors=[hold], store=store
    ) as host:
        await host.serve_until_signal()


if __name__ == "__main__":
    run(main())
