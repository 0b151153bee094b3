"""Calls actors: proxies, routing and retries, the connection pool, both ends of a call stream, and tracing."""
