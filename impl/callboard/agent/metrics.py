"""An agent's Prometheus metrics. Those of its membership have the same names as a host's, so the same alerts apply."""

from collections.abc import Callable, Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from callboard.agent.agent import Agent
from callboard.placement.monitoring import collect_certificate, collect_membership


class AgentMetrics(Collector):
    """A `prometheus_client` collector.

    Args:
        agent: The agent.
        inspect_certificate: Returns the expiry time and the problems of its certificate.
    """

    def __init__(self, agent: Agent, inspect_certificate: Callable[[], tuple[int, list[str]]]) -> None:
        self._agent = agent
        self._inspect_certificate = inspect_certificate

    def collect(self) -> Iterable[Metric]:
        """Yield the metrics for one scrape."""
        agent, session = self._agent, self._agent.session
        yield from collect_certificate(*self._inspect_certificate())
        if not agent.settings.address:
            return
        membership = None if session is None else session.membership
        yield from collect_membership(membership, is_healthy=agent.explain_unhealthy() is None)
        what = "Shards that the service is to serve, and withdrawn ones that it may still be using"
        shards = GaugeMetricFamily("callboard_agent_shards", what, labels=["state"])
        shards.add_metric(["serving"], 0 if session is None else session.lending.count_tenures())
        shards.add_metric(["releasing"], 0 if session is None else session.lending.count_loans())
        yield shards
        yield CounterMetricFamily("callboard_agent_polls", "Valid polls for the lease", agent.counts["polls"])
        yield CounterMetricFamily("callboard_agent_releases", "Shards that were handed off", agent.counts["released"])
        what = "Shards that were handed off only at their deadline, because the service did not confirm"
        yield CounterMetricFamily("callboard_agent_unconfirmed_releases", what, agent.counts["unconfirmed"])
