# Alerts for a callboard cluster. Prometheus scrapes the metrics port of each replica in a job named callboard, and that of
# each host (HostSettings.metrics) in a job named callboard-hosts.
# spec/guide/operate.md has such a prometheus.yml. When an alert fires, run `callboard doctor` first.
groups:
  - name: callboard
    rules:
      - alert: CallboardNoLeader
        expr: >-
          absent(callboard_leading{job="callboard"} == 1) and on () (
            absent(up{job="callboard"})
            or count(up{job="callboard"} unless on (instance) last_over_time(callboard_group_ended{job="callboard"}[1d]) == 1)
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No replica leads, or the group awaits a restore. Hosts lose their leases, and calls to actors fail.
      - alert: CallboardSeveralLeaders
        expr: sum(callboard_leading{job="callboard"}) > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Several replicas lead, so they belong to different clusters. Give all their addresses to `callboard doctor`.
      - alert: CallboardReplicaDown
        expr: up{job="callboard"} == 0 unless on (instance) last_over_time(callboard_group_ended{job="callboard"}[1d]) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} does not answer. The cluster serves as long as a majority does (on etcd, one).
      - alert: CallboardReplicaIsolated
        expr: >-
          (
            max by (instance) (callboard_peer_connected{job="callboard"}) == 0
            or min by (instance) (callboard_peer_connected{job="callboard"}) == 0 and on () min(up{job="callboard"}) == 1
              and on () count(up{job="callboard"}) > max(count by (instance) (callboard_peer_connected{job="callboard"}))
          ) unless on (instance) callboard_group_ended == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has no link to any other replica, or lacks a link although all replicas run. On etcd, this replica or the other one may have lost etcd. `callboard doctor` names the cause.
      - alert: CallboardReplicaRestarts # an upgrade and its way back need fewer
        expr: changes(process_start_time_seconds{job="callboard"}[15m]) > 10
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} started {{ $value }} times in 15 minutes; its log says why it ends.
      - alert: CallboardFormerGroup
        expr: up{job="callboard"} and on (instance) last_over_time(callboard_group_ended{job="callboard"}[1d]) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The cluster has moved away from {{ $labels.instance }}. Let Prometheus scrape the new replicas instead.
      - alert: CallboardReplicaCertificate
        expr: callboard_certificate_problems{job="callboard"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Peers refuse the certificate of {{ $labels.instance }} for {{ $labels.use }}, or will soon.
      - alert: CallboardDiskNearlyFull
        expr: callboard_disk_free_bytes{job="callboard"} < 536870912 and callboard_disk_free_bytes / callboard_disk_bytes < 0.05
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full. A replica that cannot write ends.
      - alert: CallboardDiskSlow
        expr: rate(callboard_log_sync_seconds_total{job="callboard"}[5m]) / rate(callboard_log_syncs_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Each write of {{ $labels.instance }} to its disk takes {{ $value | humanizeDuration }}.
      - alert: CallboardDiskStalled
        expr: callboard_disk_stalled_seconds{job="callboard"} > 10
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is stalled. This replica does not count towards the quorum.
      - alert: CallboardLogBlocked
        expr: callboard_stderr_blocked_seconds{job="callboard"} > 5 or increase(callboard_stderr_dropped_lines_total{job="callboard"}[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} cannot write to standard error. It keeps serving, but loses log lines.
      - alert: CallboardManyOpenFiles
        expr: process_open_fds{job="callboard"} / process_max_fds > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} soon has as many open files and connections as it may."
      - alert: CallboardSlotsWait
        expr: max by (namespace) (callboard_namespace_oldest_wait_seconds{job="callboard"}) > 30
        labels: {severity: warning}
        annotations:
          summary: In namespace {{ $labels.namespace }}, nobody has served some actors for 30 s; callboard handoff says why.
      - alert: CallboardHostVanished
        expr: max by (namespace, host) (callboard_namespace_vanished_seconds{job="callboard"}) < 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.namespace }}/{{ $labels.host }} is gone without a farewell, and has not come back.
      - alert: CallboardHostFlaps
        expr: max by (namespace, host) (callboard_namespace_recent_losses{job="callboard"}) >= 3
        labels: {severity: warning}
        annotations:
          summary: The cluster lost host {{ $labels.namespace }}/{{ $labels.host }} {{ $value }} times in 10 minutes.
      - alert: CallboardHostDrained
        expr: max by (namespace, fault) (callboard_namespace_auto_drained_members{job="callboard"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Hosts of {{ $labels.namespace }} are drained automatically for fault "{{ $labels.fault }}"; `callboard members` names them.
      - alert: CallboardHostFaulty
        expr: max by (namespace, fault) (callboard_namespace_faulty_members{job="callboard"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Hosts of {{ $labels.namespace }} have fault "{{ $labels.fault }}", and cannot be drained; `callboard members` names them.
      - alert: CallboardNoHosts # after a restore a type has no series until a host brings it; only a leader has the last metric
        expr: >-
          max by (namespace, actor_type) (max_over_time(callboard_namespace_type_served{job="callboard"}[1d])) == 1
          unless on (namespace, actor_type) callboard_namespace_type_served{job="callboard"} == 1
          and on (namespace) (callboard_namespace_receiving_members{job="callboard"} unless on (instance) callboard_group_ended == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No host serves slots of {{ $labels.namespace }}/{{ $labels.actor_type }} any more. Calls to their actors fail.
      - alert: CallboardAllHostsCordoned
        expr: max by (namespace) (callboard_namespace_receiving_members{job="callboard"} == 0 and callboard_namespace_members > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: All hosts of namespace {{ $labels.namespace }} are cordoned or draining. Nobody takes over from a lost one.
      - alert: CallboardFailingWork
        expr: callboard_failing_work{job="callboard"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} repeats work that fails each time; callboard doctor names it.
      - alert: CallboardReplicaUnfit # certificates have their own alert
        expr: callboard_replica_unfit{job="callboard", condition!~"certificate_.*"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is unfit to lead ({{ $labels.condition }}), and leads only if no other replica is fit.
      - alert: CallboardReplicaDegraded
        expr: callboard_replica_degraded{job="callboard"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} serves hosts late or not at all ({{ $labels.condition }}).
      - alert: CallboardLeaderFlaps
        expr: sum(increase(callboard_leadership_lost_total{job="callboard"}[15m])) > 3.5
        labels: {severity: warning}
        annotations:
          summary: Running leaders were deposed more than 3 times in 15 minutes; are the replicas short of processor time?
      - alert: CallboardVersionsDiffer
        expr: count(count by (version) (callboard_build_info{job="callboard"})) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The replicas run different versions. Finish the upgrade.
      - alert: CallboardBackupOld
        expr: time() - max(callboard_last_backup_timestamp_seconds{job="callboard"}) > 86400
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: Nobody has stored a backup for more than a day. See why the job that runs callboard backup fails.
  - name: callboard-hosts
    rules:
      - alert: CallboardHostWithoutLease
        expr: callboard_host_lease_remaining_seconds{job="callboard-hosts"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.instance }} runs, but has no lease, and serves nothing.
      - alert: CallboardHostUnhealthy
        expr: callboard_host_healthy{job="callboard-hosts"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.instance }} accepts no callers until its restart; its /healthz says why.
      - alert: CallboardHostDown
        expr: up{job="callboard-hosts"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.instance }} does not answer Prometheus; it is dead or frozen, or its certificate is refused.
      - alert: CallboardCallsFail # actors may raise exceptions on purpose, so their share may be larger
        expr: >-
          sum by (instance, reason) (rate(callboard_host_failed_calls_total{job="callboard-hosts",reason!="exception"}[2m]))
            > on (instance) group_left () 0.05 * (sum by (instance) (rate(callboard_host_turn_seconds_count{job="callboard-hosts"}[2m])) or on (instance) 0 * up)
          or sum by (instance, reason) (rate(callboard_host_failed_calls_total{job="callboard-hosts",reason="exception"}[2m]))
            > on (instance) group_left () 0.5 * sum by (instance) (rate(callboard_host_turn_seconds_count{job="callboard-hosts"}[2m]))
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Calls fail at host {{ $labels.instance }}, for the reason "{{ $labels.reason }}".
      - alert: CallboardCallsUnanswered
        expr: >-
          sum(rate(callboard_host_unanswered_calls_total{job="callboard-hosts"}[2m])) > 0.01 * (
            sum(rate(callboard_host_call_attempts_total{job="callboard-hosts"}[2m]))
            - sum(rate(callboard_host_call_retries_total{job="callboard-hosts"}[2m]))
          )
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Calls that hosts make get no answer, from a host that is out or that they cannot reach.
      - alert: CallboardHostStalls
        expr: rate(callboard_host_stall_seconds_total{job="callboard-hosts"}[2m]) > 0.03
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: The event loop of host {{ $labels.instance }} stands still again and again; the cause is "{{ $labels.cause }}".
      - alert: CallboardHostCertificate
        expr: callboard_host_certificate_problems{job="callboard-hosts"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Peers refuse the certificate of host {{ $labels.instance }}, or will soon.
