"""The example host for hosts.yaml. Its address, certificate and namespace come from its pod."""

import os

from callboard.host import Actor, Host, HostSettings, PostgresStore, method, persistent, run

SETTINGS = HostSettings(metrics="0.0.0.0:9464")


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
    store = PostgresStore(os.environ["DATABASE_URL"])
    async with Host(actors=[Counter], store=store, settings=SETTINGS) as host:
        await host.serve_until_signal()


if __name__ == "__main__":
    run(main())
