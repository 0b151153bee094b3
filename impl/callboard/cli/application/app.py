"""A host that serves counter actors. Start it in as many terminals as you like."""

from callboard.host import Actor, Host, method, persistent, run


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
    async with Host(listen="127.0.0.1:0", actors=[Counter]) as host:
        print(f"{host.name} serves counters until Ctrl-C", flush=True)
        await host.serve_until_signal()


if __name__ == "__main__":
    run(main())
