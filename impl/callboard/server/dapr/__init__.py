"""The I/O layer of the protocol in `core.dapr`: Dapr's gRPC placement service and the Sentry client."""
