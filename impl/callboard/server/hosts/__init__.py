"""The I/O layer of the protocol in `core.hosts`: its runner, streams of Python hosts, relays and table watches."""
