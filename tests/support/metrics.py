"""Builds the time series on which alert rules are evaluated."""

from prometheus_client import CollectorRegistry, generate_latest

from callboard.testing import ActorTestCluster
from harness.cluster.alerts import HOSTS, Scrape, find_firing_after, scrape


def scrape_cluster(cluster: ActorTestCluster) -> dict[str, float]:
    """Return the current samples of all replicas and hosts, as Prometheus would scrape them."""
    found = scrape({name: generate_latest(each.metrics.registry).decode() for name, each in cluster.replicas.items()})
    for name, host in cluster.hosts.items():
        registry = CollectorRegistry()
        registry.register(host.metrics)
        found |= scrape({name: cluster.processes[name].call(generate_latest, registry).decode()}, HOSTS)
    return {name: value for name, value in found.items() if not name.startswith("process_")}  # all share one process


def find_lasting_alerts(*scrapes: Scrape, minutes: int = 12) -> set[str]:
    """Return the alerts that fire if the last scrape stays unchanged for `minutes`."""
    return find_firing_after([*scrapes, *[scrapes[-1]] * minutes])
