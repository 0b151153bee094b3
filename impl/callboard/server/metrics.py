"""A replica's Prometheus metrics, including four that match those of Dapr's placement service."""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector

_LATENCY_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Metrics:
    """All metrics, in a registry of their own so that several replicas can run in one process."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        gauge = self._make_gauge
        self.runtimes = gauge("dapr_placement_runtimes_total", "Connected sidecars", ("host_namespace",))
        self.actor_runtimes = gauge(
            "dapr_placement_actor_runtimes_total", "Connected sidecars that host actors", ("host_namespace",)
        )
        self.leader_status = gauge("dapr_placement_leader_status", "1 while this replica serves sidecars as leader")
        what = "1 while this replica leads a group that is neither retired nor awaiting a restore"
        self.leading = gauge("callboard_leading", what)
        self.group_ended = gauge("callboard_group_ended", "1 once `callboard resize` has moved the cluster elsewhere")
        self.leadership_lost = self._make_counter("callboard_leadership_lost", "Times this replica lost leadership")
        self.joins = self._make_counter(
            "callboard_namespace_joins", "Hosts that joined under this leader", ("namespace",)
        )
        self.removals = self._make_counter(
            "callboard_namespace_removals", "Hosts that this leader removed", ("namespace", "cause")
        )
        self.swaps = self._make_counter(
            "callboard_namespace_swaps", "Slot swaps under this leader", ("namespace", "cause")
        )
        self.rejected_callers = self._make_counter("callboard_refused_callers", "Rejected connections and calls")
        self.raft_leader_status = gauge("dapr_placement_raft_leader_status", "1 while this replica is elected")
        self.hosts_not_acking = gauge(
            "callboard_sidecar_round_waiting_streams",
            "Streams that have not acknowledged the current round",
            ("namespace",),
        )
        self.epoch = gauge("callboard_leader_epoch", "Leader epoch in the replicated state")
        self.window_bytes = gauge("callboard_sidecar_window_bytes", "Bytes of orders in flight over all streams")
        self.cut_streams = self._make_counter(
            "callboard_sidecar_cut_streams", "Streams cut by the round timeout", ("namespace",)
        )
        self.round_seconds = Histogram(
            "callboard_sidecar_round_seconds",
            "Duration of each phase of a round",
            ("namespace", "phase"),
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        self.commit_seconds = Histogram(
            "callboard_commit_seconds",
            "Time from proposing a command to applying it locally",
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )

    def _make_gauge(self, name: str, what: str, labels: tuple[str, ...] = ()) -> Gauge:
        return Gauge(name, what, labels, registry=self.registry)

    def _make_counter(self, name: str, what: str, labels: tuple[str, ...] = ()) -> Counter:
        return Counter(name, what, labels, registry=self.registry)

    def remove_namespace(self, name: str) -> None:
        """Remove all series of a deleted namespace."""
        for gauge in (self.runtimes, self.actor_runtimes):
            gauge.remove_by_labels({"host_namespace": name})
        for metric in (
            self.joins,
            self.removals,
            self.swaps,
            self.hosts_not_acking,
            self.cut_streams,
            self.round_seconds,
        ):
            metric.remove_by_labels({"namespace": name})
