"""The I/O layer of the protocol in `core.dapr`: its runner, the streams of sidecars and the Sentry client."""
