"""Reports a replica's process, disk, certificate and peer health to the CLI, metrics and logs."""

import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from attrs import define, field
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from callboard.consensus.interface import Engine, EngineStatus, LinkFailure
from callboard.core.fitness import Condition
from callboard.core.state.commands import ConfirmEpoch, StartEpoch
from callboard.protos.admin import Degradation
from callboard.protos.generated import admin_pb2
from callboard.server.degradation import DegradationMonitor
from callboard.server.failing_work import FailingWork
from callboard.server.group import GroupView
from callboard.server.hosts.stream import LeaderContact
from callboard.server.leader.fitness import FitnessMonitor
from callboard.server.leader.upgrade import Upgrade
from callboard.server.rejected_callers import RejectedCallers
from callboard.server.settings import ServerSettings
from callboard.system import Clock
from callboard.transport.identity import PLACEMENT, ReplicaIdentity
from callboard.transport.tls import check_certificate_dates, check_own_certificate
from callboard.util.addresses import join_host_port
from callboard.util.portability import count_open_files, descriptor_limit
from callboard.util.stderr import count_dropped_lines, measure_blocked_s
from callboard.version import VERSION


def inspect_certificates(settings: ServerSettings, clock: Clock) -> list[admin_pb2.Certificate]:
    """Read and check each certificate file that the replica presents to its peers."""
    services, links = settings.tls, settings.engine.tls
    own = ReplicaIdentity(frozenset({settings.replica_id}))
    shown = {"services": services, "links between replicas": links}
    if services is not None and links is not None and services.certificate == links.certificate:
        shown = {"services and links": services}
    now_s = clock.wall_ms() / 1000
    states: list[admin_pb2.Certificate] = []
    for use, files in shown.items():
        if files is not None:
            expected = settings.sentry.identity(PLACEMENT) if settings.sentry and files is services else own
            not_after_s, problems = check_own_certificate(files, now_s, expected)
            file = str(files.certificate)
            states.append(admin_pb2.Certificate(use=use, file=file, not_after_s=not_after_s, problems=problems))
    client = settings.engine.client_tls
    if client is not None and client.certificate is not None:  # issued by an external CA, so check only the dates
        not_after_s, problems = check_certificate_dates(client.certificate, now_s)
        use, file = settings.engine.name, str(client.certificate)
        states.append(admin_pb2.Certificate(use=use, file=file, not_after_s=not_after_s, problems=problems))
    return states


def list_certificate_problems(settings: ServerSettings, clock: Clock) -> list[str]:
    """Describe each certificate problem in a sentence that names the file."""
    states = inspect_certificates(settings, clock)
    return [f"the certificate {each.file} for {each.use} {problem}" for each in states for problem in each.problems]


@define(eq=False, repr=False, slots=False)
class HealthReporter:
    """Builds the health report. `failure` returns why the process cannot continue, or None."""

    _settings: ServerSettings
    _engine: Engine
    _clock: Clock
    _upgrade: Upgrade = field(kw_only=True)
    _failing: FailingWork = field(kw_only=True)
    _contact: LeaderContact = field(kw_only=True)
    _rejected: RejectedCallers = field(kw_only=True)
    fitness: FitnessMonitor = field(kw_only=True)
    _degradation: DegradationMonitor = field(kw_only=True)
    failure: Callable[[], str | None] = field(kw_only=True)
    files: list[Path] = field(init=False, factory=list)
    """The engine's files on the real file system, once it has started."""

    def track_files(self) -> None:
        """Remember the engine's files that exist now, so that their deletion can be detected."""
        with suppress(OSError):  # the engine reports a directory that cannot be used
            self.files = [path for path in self._settings.engine.paths() if path in self.files or path.is_file()]

    def list_lost_files(self) -> list[str]:
        """List engine files that have been deleted. Writes to an open, deleted file still succeed."""
        if self._engine.status().disk_stalled_s:  # a stat could hang too
            return []
        return [str(path) for path in self.files if not path.exists()]

    def list_file_problems(self) -> list[str]:
        """Describe problems with the replica's certificates, files and listening socket, for the log."""
        lost = [f"{path} is gone: run `callboard backup` before any restart" for path in self.list_lost_files()]
        return [*list_certificate_problems(self._settings, self._clock), *lost, *filter(None, [self.failure()])]

    def report(self) -> admin_pb2.Health:
        """Report the state of a replica's process, files, links and certificates to `callboard doctor`."""
        settings, clock, status = self._settings, self._clock, self._engine.status()
        connected, problems = set(status.peers_connected), defaultdict(LinkFailure, status.problems)
        report = admin_pb2.Health(
            wall_ms=clock.wall_ms(),
            peers=[
                admin_pb2.Peer(
                    replica_id=peer.replica_id,
                    address=join_host_port(peer.host, peer.port),
                    connected=peer.replica_id in connected,
                    last_error=problems[peer.replica_id].text,
                    code=problems[peer.replica_id].code,
                    changed_replica=problems[peer.replica_id].changed_replica,
                )
                for peer in settings.engine.peers
                if peer.replica_id != settings.replica_id
            ],
            certificates=inspect_certificates(settings, clock),
            feature_level_known=self._upgrade.known,
            never_met=status.never_met,
            failing_work=[*self._failing.list_persistent(), *self._contact.list_persistent()],
            epoch_writes_fail=any(self._failing.keeps_failing(each.__name__) for each in (StartEpoch, ConfirmEpoch)),
            unfit={condition.value: text for condition, text in self.fitness.state.problems.items()},
            degraded={condition.value: text for condition, text in self._degradation.describe().items()},
            compaction_error=status.compaction_error,
            etcd_version=status.service_version,
            etcd_raised_lease_ms=status.raised_lease_ms,
            sync_ms=int(1000 * status.last_syncs_s),
            disk_stalled_ms=int(1000 * status.disk_stalled_s),
            stderr_blocked_ms=int(1000 * measure_blocked_s()),
            rejections=self._rejected.list_recent(),
            lost_files=self.list_lost_files(),
            open_files=count_open_files(),
            open_files_max=descriptor_limit(),
        )
        report.feature_level_wanted, report.feature_level_awaits[:] = self._upgrade.find_pending()
        directory = settings.engine.data_dir
        if directory is not None and not status.disk_stalled_s and directory.is_dir():
            usage = shutil.disk_usage(directory)
            report.data_dir, report.disk_bytes, report.disk_free_bytes = str(directory), usage.total, usage.free
        return report


def explain_missing_leader(settings: ServerSettings, status: EngineStatus) -> str:
    """Explain why there is no leader, naming the unreachable peers and their errors."""
    if status.disk_stalled_s:
        return f"the disk of {settings.engine.data_dir} has been stalled for {status.disk_stalled_s:.0f} s"
    if status.needs:  # the quorum belongs to an external service
        return f"an election: {status.needs}"
    peers = [peer.replica_id for peer in settings.engine.peers if peer.replica_id != settings.replica_id]
    missing = [peer for peer in peers if peer not in status.peers_connected]
    reasons = "; ".join(f"{peer}: {reason.text}" for peer, reason in status.problems if peer in missing)
    known = f" ({reasons})" if reasons else ""
    if status.never_met:
        return f"no link to {', '.join(status.never_met)}{known}; a replica without data must reach every peer first"
    majority, lacking = (len(peers) + 1) // 2 + 1, f"no link to {', '.join(missing)}{known}"
    if len(peers) - len(missing) + 1 >= majority:
        return f"an election, or a link to the leader; {lacking}" if missing else "an election"
    return f"{majority} of {len(peers) + 1} replicas must be running; {lacking}"


class HealthCollector(Collector):
    """Metrics about the replica's certificates, disk, links and version, read at each scrape."""

    def __init__(self, health: HealthReporter, group: GroupView, engine: Engine) -> None:
        self._health = health
        self._group = group
        self._engine = engine

    def collect(self) -> Iterator[Metric]:
        """Yield the current health metrics."""
        now, status = self._health.report(), self._engine.status()
        yield _make_gauge("build_info", "Always 1; the label holds the version", {VERSION: 1}, "version")
        what = "Operations that keep failing on this replica; see callboard doctor"
        failing = len(now.failing_work) + len(now.lost_files) + (self._health.failure() is not None)
        yield GaugeMetricFamily("callboard_failing_work", what, failing)
        unfit = {each.value: int(each.value in now.unfit) for each in Condition}
        yield _make_gauge("replica_unfit", "1 while this condition makes the replica unfit to lead", unfit, "condition")
        degraded = {each.value: int(each.value in now.degraded) for each in Degradation}
        yield _make_gauge("replica_degraded", "1 while this condition delays or stops hosts", degraded, "condition")
        what = "1 while this replica may not compact etcd's history"
        yield GaugeMetricFamily("callboard_etcd_compaction_denied", what, bool(now.compaction_error))
        what = "Times this replica stopped leading while it was unfit"
        yield CounterMetricFamily("callboard_step_downs", what, self._health.fitness.state.step_downs)
        what, made_s = "Time of the last backup, or 0 if none", self._group.state.last_backup_ms / 1000
        yield GaugeMetricFamily("callboard_last_backup_timestamp_seconds", what, made_s)
        expiry = {each.use: each.not_after_s for each in now.certificates}
        yield _make_gauge("certificate_expiry_timestamp_seconds", "When a certificate expires", expiry, "use")
        problems = {each.use: len(each.problems) for each in now.certificates}
        what = "Problems that make peers reject the certificate, now or soon"
        yield _make_gauge("certificate_problems", what, problems, "use")
        peers = {each.replica_id: int(each.connected) for each in now.peers}
        yield _make_gauge("peer_connected", "1 if the peer is connected, else 0", peers, "peer")
        size, free = (now.disk_bytes, now.disk_free_bytes) if now.data_dir else (None, None)
        yield GaugeMetricFamily("callboard_disk_bytes", "Size of the file system that holds the data directory", size)
        yield GaugeMetricFamily("callboard_disk_free_bytes", "Free space for the data directory", free)
        yield CounterMetricFamily("callboard_log_syncs", "Log syncs to disk", status.syncs)
        yield CounterMetricFamily("callboard_log_sync_seconds", "Total time spent syncing the log", status.sync_s)
        what = "Age of the stalled sync that keeps this replica out of its group; else 0"
        yield GaugeMetricFamily("callboard_disk_stalled_seconds", what, status.disk_stalled_s)
        what = "Age of the current write to standard error; else 0"
        yield GaugeMetricFamily("callboard_stderr_blocked_seconds", what, now.stderr_blocked_ms / 1000)
        what = "Log lines that could not be written to standard error"
        yield CounterMetricFamily("callboard_stderr_dropped_lines", what, count_dropped_lines())


def _make_gauge(name: str, what: str, values: Mapping[str, float], label: str) -> Metric:
    """Build a gauge with one sample per label value."""
    gauge = GaugeMetricFamily(f"callboard_{name}", what, labels=[label])
    for labelled, value in values.items():
        gauge.add_metric([labelled], value)
    return gauge
