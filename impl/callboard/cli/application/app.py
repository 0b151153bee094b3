"""A host that serves counter actors. Start it in as many terminals as you like."""

import os

from callboard.host import Actor, Host, PostgresStore, method, persistent, run


class Counter(Actor):
    """A counter whose value survives host failures."""

    count = persistent(int)

    @method
    async def add(self, number: int = 1) -> int:
        """Add to the count and return it. The host saves the new value before replying."""
        self.count += number
        return self.count


async def main() -> None:
    """Serve counters until Ctrl-C, then hand them over to the other hosts."""
    url = os.environ.get("COUNTERS_DATABASE_URL")  # without it, the counts are in a local SQLite file
    async with Host(actors=[Counter], store=PostgresStore(url) if url else None) as host:
        print(f"{host.name} serves counters until Ctrl-C", flush=True)
        await host.serve_until_signal()


if __name__ == "__main__":
    run(main())
