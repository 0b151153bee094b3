# Alerts for a callboard cluster. They expect Prometheus to scrape replicas in a job named callboard, and hosts
# (HostSettings.metrics) in a job named callboard-hosts; spec/guide/monitoring.md has an example prometheus.yml. When an
# alert fires, run `callboard doctor` first.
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
          summary: There is no leader, or the group is waiting for a restore. Hosts lose their leases, and calls to actors fail.
      - alert: CallboardSeveralLeaders
        expr: sum(callboard_leading{job="callboard"}) > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: There are several leaders, so the replicas belong to different clusters. Run `callboard doctor` with all their addresses.
      - alert: CallboardReplicaDown
        expr: up{job="callboard"} == 0 unless on (instance) last_over_time(callboard_group_ended{job="callboard"}[1d]) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is down. The cluster keeps serving while a majority is up (on etcd, any one replica).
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
          summary: Replica {{ $labels.instance }} is disconnected from all peers, or from one although all are up. On etcd, either side may have lost its etcd connection. Run `callboard doctor`.
      - alert: CallboardReplicaRestarts # the threshold allows for an upgrade and a rollback
        expr: changes(process_start_time_seconds{job="callboard"}[15m]) > 10
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} started {{ $value }} times in 15 minutes. Check its log.
      - alert: CallboardFormerGroup
        expr: up{job="callboard"} and on (instance) last_over_time(callboard_group_ended{job="callboard"}[1d]) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The cluster has moved away from {{ $labels.instance }}. Scrape the new replicas instead.
      - alert: CallboardReplicaCertificate
        expr: callboard_certificate_problems{job="callboard"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Peers reject the certificate of {{ $labels.instance }} for {{ $labels.use }}, or will soon.
      - alert: CallboardDiskNearlyFull
        expr: callboard_disk_free_bytes{job="callboard"} < 536870912 and callboard_disk_free_bytes / callboard_disk_bytes < 0.05
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full. A replica exits if it cannot write.
      - alert: CallboardDiskSlow
        expr: rate(callboard_log_sync_seconds_total{job="callboard"}[5m]) / rate(callboard_log_syncs_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Disk syncs on {{ $labels.instance }} take {{ $value | humanizeDuration }}.
      - alert: CallboardDiskStalled
        expr: callboard_disk_stalled_seconds{job="callboard"} > 10
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is stalled. This replica does not count towards the quorum.
      - alert: CallboardEtcdCompactionDenied
        expr: callboard_etcd_compaction_denied{job="callboard"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} may not compact etcd's history, so etcd may reach its quota. Run `callboard doctor`.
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
          summary: "{{ $labels.instance }} is close to its open file limit."
      - alert: CallboardSlotsWait
        expr: max by (namespace) (callboard_namespace_oldest_wait_seconds{job="callboard"}) > 30
        labels: {severity: warning}
        annotations:
          summary: Some actors in namespace {{ $labels.namespace }} have been unavailable for 30 s. Run `callboard handoff`.
      - alert: CallboardHostVanished
        expr: max by (namespace, host) (callboard_namespace_vanished_seconds{job="callboard"}) < 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.namespace }}/{{ $labels.host }} disappeared without deregistering and is neither back nor replaced.
      - alert: CallboardHostFlaps # the host ADDRESS:* stands for all replaced workers of one machine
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
      - alert: CallboardNoHosts # after a restore, a type has no series until a host offers it; only the leader exports the last metric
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
          summary: All hosts of namespace {{ $labels.namespace }} are cordoned or draining. None can take over if a host fails.
      - alert: CallboardStoreCopies # the leader has already waited out a restart or failover
        expr: max by (namespace) (callboard_namespace_store_copies{job="callboard"}) > 0
        labels: {severity: critical}
        annotations:
          summary: Hosts of {{ $labels.namespace }} use different copies of the state store, and lose each other's writes. `callboard doctor` names the hosts on each side.
      - alert: CallboardStoreIdChanged
        expr: max by (namespace) (callboard_namespace_changed_store_id_members{job="callboard"}) > 0
        labels: {severity: critical}
        annotations:
          summary: The id of the state store of {{ $labels.namespace }} has changed under running hosts, which may be rejected when they restart. Run `callboard doctor`.
      - alert: CallboardFailingWork
        expr: callboard_failing_work{job="callboard"} > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.instance }} keeps retrying a failing operation. Run `callboard doctor`.
      - alert: CallboardScheduledWorkFails # reminders, messages and owned keys have no caller that would see an error
        expr: callboard_namespace_failing_work{job="callboard"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled work is failing: {{ $labels.problem }}. Run `callboard doctor`."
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
          summary: Running leaders were deposed more than 3 times in 15 minutes. Check the replicas for CPU starvation.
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
          summary: No backup has succeeded for more than a day. Check the job that runs `callboard backup`.
  - name: callboard-hosts
    rules:
      - alert: CallboardHostWithoutLease
        expr: callboard_host_lease_remaining_seconds{job="callboard-hosts"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.instance }} is running but has no lease, so it is not serving.
      - alert: CallboardHostUnhealthy
        expr: callboard_host_healthy{job="callboard-hosts"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.instance }} cannot accept calls until it is restarted. Check its /healthz.
      - alert: CallboardHostDown
        expr: up{job="callboard-hosts"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.instance }} cannot be scraped. It is down or frozen, or its certificate is rejected.
      - alert: CallboardCallsFail # the threshold for exceptions is higher, since actors may raise them on purpose
        expr: >-
          sum by (instance, reason) (rate(callboard_host_failed_calls_total{job="callboard-hosts",reason!="exception"}[2m]))
            > on (instance) group_left () 0.05 * (sum by (instance) (rate(callboard_host_turn_seconds_count{job="callboard-hosts"}[2m])) or on (instance) 0 * up)
          or sum by (instance, reason) (rate(callboard_host_failed_calls_total{job="callboard-hosts",reason="exception"}[2m]))
            > on (instance) group_left () 0.5 * sum by (instance) (rate(callboard_host_turn_seconds_count{job="callboard-hosts"}[2m]))
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Calls are failing on host {{ $labels.instance }} with reason "{{ $labels.reason }}".
      - alert: CallboardCallsUnanswered
        expr: >-
          sum(rate(callboard_host_unanswered_calls_total{job="callboard-hosts"}[2m])) > 0.01 * (
            sum(rate(callboard_host_call_attempts_total{job="callboard-hosts"}[2m]))
            - sum(rate(callboard_host_call_retries_total{job="callboard-hosts"}[2m]))
          )
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Calls between hosts are getting no response. The target host is down or unreachable.
      - alert: CallboardHostStalls
        expr: rate(callboard_host_stall_seconds_total{job="callboard-hosts"}[2m]) > 0.03
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: The event loop of host {{ $labels.instance }} stalls repeatedly; the cause is "{{ $labels.cause }}".
      - alert: CallboardHostCertificate
        expr: callboard_host_certificate_problems{job="callboard-hosts"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Peers reject the certificate of host {{ $labels.instance }}, or will soon.
