"""The probes and metrics that hosts and agents share."""

from collections.abc import Callable, Iterable, Sequence

from aiohttp import web
from prometheus_client import CollectorRegistry
from prometheus_client.aiohttp import make_aiohttp_handler
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from callboard.core.state.slot_records import HostFault
from callboard.placement.membership import Membership
from callboard.transport.http import PROBES, HttpPort
from callboard.transport.tls import CertificateReloader

CONNECTIONS_MAX = 16
"""Limit on pending connections to the metrics port. Exceeding it closes the oldest."""


def collect_membership(membership: Membership | None, *, is_healthy: bool) -> Iterable[Metric]:
    """Yield the metrics of a host's membership, which is None for an agent without a service."""
    connected, lease_ms = (False, 0) if membership is None else membership.get_contact()
    yield GaugeMetricFamily("callboard_host_connected", "1 while a stream to a replica is open", value=float(connected))
    yield GaugeMetricFamily(
        "callboard_host_lease_remaining_seconds",
        "Time until the lease expires unless it is renewed; 0 if the host is not serving",
        value=float("inf") if lease_ms is None else lease_ms / 1000,
    )
    what = "1 while /healthz passes; 0 if the host, or an agent's service, must be restarted"
    yield GaugeMetricFamily("callboard_host_healthy", what, float(is_healthy))
    what = "1 while the host is drained for this fault, or finds it itself"
    faulty = GaugeMetricFamily("callboard_host_fault", what, labels=["fault"])
    drained_for, faults = ("", ()) if membership is None else membership.get_faults()
    for fault in HostFault:
        faulty.add_metric([fault.value], fault in {drained_for, *faults})
    yield faulty


def collect_certificate(not_after_s: int, problems: Sequence[str]) -> Iterable[Metric]:
    """Yield the metrics for the result of `inspect_own_certificate`."""
    what = "Problems that cause, or will soon cause, peers to reject the host's certificate"
    yield GaugeMetricFamily("callboard_host_certificate_problems", what, len(problems))
    name = "callboard_host_certificate_expiry_timestamp_seconds"
    yield GaugeMetricFamily(name, "When the host's certificate expires", not_after_s or None)


def create_port(
    collector: Collector,
    certificates: CertificateReloader | None,
    explain_unhealthy: Callable[[], str | None],
    explain_unready: Callable[[], str | None],
) -> HttpPort:
    """Create an HTTP server for /healthz, /readyz and, on any other path, the metrics.

    Args:
        collector: Supplies the metrics.
        certificates: If given, scraping the metrics requires a client certificate.
        explain_unhealthy: Returns why both probes fail, or None.
        explain_unready: Returns why /readyz fails, or None.

    Returns:
        The server, not yet listening.
    """
    registry = CollectorRegistry()
    registry.register(collector)

    async def probe(request: web.Request) -> web.Response:
        reason = explain_unhealthy() or (explain_unready() if request.path != "/healthz" else None)
        return web.Response(status=503, text=f"{reason}\n") if reason else web.Response(text="ok\n")

    port = HttpPort(certificates, connections_max=CONNECTIONS_MAX, probes=True)
    port.router.add_routes(web.get(path, probe) for path in sorted(PROBES))
    port.router.add_get("/{path:.*}", make_aiohttp_handler(registry))
    return port
