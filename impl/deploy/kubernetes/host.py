"""The example host for hosts.yaml. Its name, address and certificate come from its pod."""

import os
from pathlib import Path

from callboard.host import Actor, Host, HostSettings, HostTls, PostgresStore, method, persistent, run


class Counter(Actor):
    """A placeholder for your application's actors."""

    count = persistent(int)

    @method
    async def add(self) -> int:
        """Count this call, and return the count."""
        self.count += 1
        return self.count


async def main() -> None:
    """Serve until SIGTERM, then hand the actors over to the other hosts."""
    ip = os.environ["POD_IP"]
    ip = f"[{ip}]" if ":" in ip else ip
    async with Host(
        listen=f"{ip}:7301",
        name=os.environ["POD_NAME"],
        namespace="shop",
        actors=[Counter],
        store=PostgresStore(os.environ["DATABASE_URL"]),
        tls=HostTls(Path("/tls/ca.crt"), Path("/tls/tls.crt"), Path("/tls/tls.key")),
        settings=HostSettings(metrics=f"{ip}:9464"),
    ) as host:
        await host.serve_until_signal()


if __name__ == "__main__":
    run(main())
