"""Starts a replica, waiting for dependencies such as certificates, free ports and etcd."""

import asyncio

import structlog
from attrs import define, evolve, field

from callboard.server.dapr.sentry import SentryIdentity
from callboard.server.http import AdminHttp, NotLeadingError
from callboard.server.metrics import Metrics
from callboard.server.replica import Replica
from callboard.server.settings import ServerSettings
from callboard.transport.tls import CertificateReloader
from callboard.util.log_throttle import NotYetError

log = structlog.get_logger(__name__)

RETRY_S = 1.0
"""Delay between start attempts."""


async def start_when_possible(settings: ServerSettings, sentry: SentryIdentity | None) -> Replica:
    """Start a replica, retrying indefinitely while a dependency is unavailable.

    `callboard dev` does not wait for ports, because it blocks signals until its program runs. If its console port is in
    use, it picks a free one.

    Args:
        settings: The server configuration.
        sentry: Source of the replica's certificate, if Dapr Sentry is used.

    Returns:
        The running replica.

    Raises:
        StartError: A required file is not writable.
        EngineStartError: The engine failed in a way that retrying cannot fix.
        AddressError: A listen address is invalid.
        NotYetError: A dependency of `callboard dev` is unavailable.
    """
    waiting = _StartupProbes(settings)
    try:
        while True:
            try:
                if sentry is not None and settings.tls is None:
                    settings = settings.with_certificates(await sentry.open())
                replica = Replica(settings)
                replica.starting = waiting.explain_not_ready()
                await waiting.stop()
                await replica.start()
            except NotYetError as error:
                if not settings.host_service.for_development:
                    await waiting.report_delay(str(error))
                elif settings.healthz_port:
                    settings = evolve(settings, healthz_port=0)
                else:
                    raise
                await asyncio.sleep(RETRY_S)
            else:
                return replica
    finally:
        await waiting.stop()


@define(eq=False)
class _StartupProbes:
    """Serves health checks before the replica starts, so that an orchestrator does not kill the process.

    With TLS, this works only once the certificate is available.
    """

    settings: ServerSettings
    _reason: str = field(init=False, default="")
    _http: AdminHttp | None = field(init=False, default=None)

    async def report_delay(self, reason: str) -> None:
        """Log why the replica cannot start yet, and report it to health checks."""
        if reason != self._reason:
            log.warning("the replica cannot start yet; retrying", reason=reason, every_s=RETRY_S)
        self._reason = reason
        settings = self.settings
        if self._http is None and settings.healthz_port is not None:
            try:
                tls = CertificateReloader(settings.tls) if settings.tls is not None else None
                self._http = AdminHttp(self, Metrics(), metadata_enabled=False, tls=tls)
                await self._http.start_health(settings.healthz_address, settings.healthz_port)
            except NotYetError:
                await self.stop()

    async def stop(self) -> None:
        """Release the port. Idempotent."""
        if self._http is not None:
            await self._http.stop()
            self._http = None

    # -- for AdminHttp

    def failure(self) -> str | None:
        return None

    def explain_not_ready(self) -> str:
        return f"cannot start yet: {self._reason}" if self._reason else "starting"

    def placement_state(self) -> dict[str, object]:
        raise NotLeadingError(self._reason)
