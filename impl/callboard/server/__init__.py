"""The placement server: gRPC and HTTP services built on a consensus engine and the core protocols."""
