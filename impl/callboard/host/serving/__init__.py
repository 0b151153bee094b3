"""The host's RPC server, which accepts calls from other processes."""
