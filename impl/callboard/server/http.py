"""A replica's HTTP servers: the health port (probes, state, metrics, console) and the metrics port."""

import json
from collections.abc import Collection
from typing import Protocol

from aiohttp import web
from prometheus_client.aiohttp import make_aiohttp_handler

from callboard.server.console.web import ConsoleWeb
from callboard.server.metrics import Metrics
from callboard.transport.http import HttpPort
from callboard.transport.tls import CertificateReloader

CONNECTIONS_MAX = 64
"""Connection limit per port. Exceeding it closes the oldest connection."""


class Health(Protocol):
    """The part of a replica that the HTTP server uses."""

    def failure(self) -> str | None:
        """Return the replica's fatal error, if any."""

    def explain_not_ready(self) -> str | None:
        """Return why the replica cannot serve or redirect, or None if it is ready."""

    def placement_state(self) -> dict[str, object]:
        """Return all tables in Dapr's JSON format. Raise NotLeadingError on a follower."""


class NotLeadingError(Exception):
    """This replica does not lead, so it does not know which hosts are connected."""


class AdminHttp:
    """Serves a replica's two HTTP ports. See `callboard.transport.http.check_name` for `own_names`."""

    def __init__(
        self,
        health: Health,
        metrics: Metrics,
        *,
        metadata_enabled: bool,
        tls: CertificateReloader | None,
        own_names: Collection[str] = (),
    ) -> None:
        self._health = health
        self._serve_metrics = make_aiohttp_handler(metrics.registry)
        self._metadata_enabled = metadata_enabled
        self._health_port = HttpPort(tls, connections_max=CONNECTIONS_MAX, own_names=own_names, probes=True)
        self._metrics_port = HttpPort(tls, connections_max=CONNECTIONS_MAX, own_names=own_names)
        self.console: ConsoleWeb | None = None
        """Set before `start_health`, which then serves it."""

    async def start_health(self, host: str, port: int) -> int:
        """Start serving probes, state, metrics and the console.

        Returns:
            The bound port.

        Raises:
            AddressError: The address cannot be bound.
        """
        router = self._health_port.router
        router.add_get("/healthz", self._serve_healthz)
        router.add_get("/readyz", self._serve_readyz)
        router.add_get("/placement/state", self._serve_placement_state)
        router.add_get("/metrics", self._serve_metrics)
        if self.console is not None:
            self.console.add_routes(router)
        return await self._health_port.start("--healthz-port", host, port)

    async def start_metrics(self, host: str, port: int) -> int:
        """Start serving metrics on every path of the metrics port.

        Returns:
            The bound port.

        Raises:
            AddressError: The address cannot be bound.
        """
        self._metrics_port.router.add_get("/{path:.*}", self._serve_metrics)
        return await self._metrics_port.start("--metrics-port", host, port)

    async def stop(self) -> None:
        """Close both ports. Idempotent."""
        await self._health_port.stop()
        await self._metrics_port.stop()

    async def _serve_healthz(self, _request: web.Request) -> web.Response:
        failure = self._health.failure()
        return web.Response(status=503 if failure else 200, text=f"{failure or 'ok'}\n")

    async def _serve_readyz(self, _request: web.Request) -> web.Response:
        reason = self._health.failure() or self._health.explain_not_ready()
        return web.Response(status=503 if reason else 200, text=f"{reason or 'ok'}\n")

    async def _serve_placement_state(self, _request: web.Request) -> web.Response:
        if not self._metadata_enabled:
            raise web.HTTPNotFound(text="only `callboard serve --metadata-enabled` serves /placement/state\n")
        try:
            state = self._health.placement_state()
        except NotLeadingError as error:
            return web.json_response({"error": str(error)}, status=503)
        return web.Response(text=json.dumps(state), content_type="application/json")
