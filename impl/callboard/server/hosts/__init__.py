"""The I/O layer of the protocol in `core.hosts`: streams of Python hosts, relays and table watches."""
