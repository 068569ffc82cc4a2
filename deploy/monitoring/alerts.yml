# Alert rules for Prometheus; see docs/operations/monitoring.md. The job's name must contain "raftify".
groups:
  - name: raftify
    rules:
      - alert: RaftifyNodeDown
        expr: up{job=~".*raftify.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape the node
          description: Check the process, its log and the network.
      - alert: RaftifyClusterDown
        expr: max by (job) (up{job=~".*raftify.*"}) == 0 or absent(up{job=~".*raftify.*"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape any node of the cluster
          description: Run raftify-cli status, and start the nodes.
      - alert: RaftifyNoLeader
        expr: max by (job, cluster_id) (raftify_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader and accepts no writes
          description: Run raftify-cli status, and start the missing members.
      - alert: RaftifyMemberUnreachable
        expr: raftify_peer_last_contact_seconds > 30
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A member does not respond to the leader
          description: Start or replace the member in the label peer_id.
      # A cluster that grows passes through two voters. A single member is meant to be alone.
      - alert: RaftifyNoFailureTolerated
        expr: max by (job, cluster_id) (raftify_voters and raftify_voters + raftify_learners > 1) < 3
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The cluster has fewer than three voters, so it stops if one of them fails
          description: Add a machine, or promote a learner.
      - alert: RaftifyNodeNotReady
        expr: raftify_caught_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node is starting, has no leader or is behind
          description: The response of /readyz has the reason.
      - alert: RaftifyFrequentElections
        expr: max by (job, cluster_id) (increase(raftify_leader_changes_total[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader changes often
          description: Check the network, the disks and the duration of snapshots, or increase the election timeout.
      # Other alerts cover the excluded kinds. One absent member is not critical.
      - alert: RaftifyNodeProblem
        expr: raftify_problem{kind!~"leader|silent_member"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The node has a problem that makes the cluster unhealthy
          description: The label kind names the cause, and raftify-cli status explains it.
      - alert: RaftifyEventLoopBlocked
        expr: raftify_warning{kind="event_loop"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The event loop of the node is blocked repeatedly
          description: Run blocking calls with asyncio.to_thread, and check the CPU load.
      - alert: RaftifyStorageLow
        expr: max_over_time(raftify_quota_available_bytes[10m]) < 256 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Less than 256 MiB are left for new entries
          description: Free disk space or increase lmdb_map_size.
      - alert: RaftifySnapshotsFail
        expr: increase(raftify_snapshot_failures_total[10m]) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Snapshots fail, so the log grows
          description: The log of the node has the cause.
      - alert: RaftifySlowDisk
        expr: histogram_quantile(0.99, rate(raftify_disk_sync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Writes to the log are slow
          description: Use a faster disk, or one that other programs do not use.
      - alert: RaftifySlowWrites
        expr: histogram_quantile(0.99, rate(raftify_write_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Callers wait long for writes
          description: Run raftify-cli status. If it names no cause, check the load.
      - alert: RaftifySlowReads
        expr: histogram_quantile(0.99, rate(raftify_read_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Callers wait long for reads
          description: Run raftify-cli status. If it names no cause, check the load.
      - alert: RaftifyCallsFail
        expr: sum by (job, cluster_id, error) (rate(raftify_call_errors_total{error=~"DeadlineExceeded|NoLeader|Overloaded|OutcomeUnknown|ResultLost|SessionExpired|LocalApplyPending|QuotaExceeded"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Calls fail continuously
          description: The label error has the exception. Run raftify-cli status.
      - alert: RaftifyMemberDegraded
        expr: max by (job, cluster_id, peer, kind) (avg_over_time(raftify_degraded[5m])) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A member is much slower than the others, or has a wrong clock
          description: Run raftify-cli status, which names the cause and the next step.
      - alert: RaftifyReplicasDiverged
        expr: max by (job, cluster_id) (increase(raftify_state_differences_total[1h]) + raftify_diverged) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The states of the members differ
          description: Run raftify-cli status, which names the member and the repair.
      - alert: RaftifyEntriesFail
        expr: max by (job, cluster_id) (increase(raftify_apply_failures_total[1h])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The state machine has raised an exception for an entry
          description: Run raftify-cli status, and send the log of a node to the program's vendor.
      # A node forgets its last backup at a restart, so Prometheus keeps the time, in `for`.
      - alert: RaftifyNoBackup
        expr: time() - max by (job, cluster_id) (max_over_time(raftify_last_backup_timestamp_seconds[2h])) > 3600
        for: 25h
        labels: {severity: warning}
        annotations:
          summary: No member has sent a backup for more than a day
          description: Check the job that runs raftify-cli backup.
      - alert: RaftifyCertificateExpires
        expr: raftify_certificate_remaining_seconds < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate expires within 14 days, or has expired
          description: Renew the certificate of the node or of its authority.
