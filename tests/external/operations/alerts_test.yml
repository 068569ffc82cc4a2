# For `promtool test rules`. Each alert fires for the cluster "bad" only, and not immediately.
rule_files: [../../../deploy/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="raftify",cluster_id="good"}', values: '1x60'}
      - {series: 'up{job="raftify",cluster_id="bad"}', values: '0x60'}
    alert_rule_test:
      - {alertname: RaftifyNodeDown, eval_time: 1m}
      - alertname: RaftifyNodeDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Prometheus cannot scrape the node
              description: Check the process, its log and the network.
  - interval: 1m
    input_series:
      - {series: 'up{job="raftify-good",instance="a"}', values: '1x40 stale'}
      - {series: 'up{job="raftify-good",instance="b"}', values: '0x40 stale'}
      - {series: 'up{job="raftify-bad",instance="a"}', values: '0x40 stale'}
    alert_rule_test:
      - {alertname: RaftifyClusterDown, eval_time: 0m}
      - alertname: RaftifyClusterDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify-bad, severity: critical}
            exp_annotations: &down
              summary: Prometheus cannot scrape any node of the cluster
              description: Run raftify-cli status, and start the nodes.
      - eval_time: 50m  # the service discovery finds no node
        alertname: RaftifyClusterDown
        exp_alerts: [{exp_labels: {severity: critical}, exp_annotations: *down}]
  - interval: 1m
    input_series:
      - {series: 'raftify_has_leader{job="raftify",cluster_id="good"}', values: '1x60'}
      - {series: 'raftify_has_leader{job="raftify",cluster_id="bad"}', values: '0x60'}
      - {series: 'raftify_has_leader{job="raftify",cluster_id="good",instance="isolated"}', values: '0x60'}
    alert_rule_test:
      - {alertname: RaftifyNoLeader, eval_time: 0m}
      - alertname: RaftifyNoLeader
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: critical}
            exp_annotations:
              summary: The cluster has no leader and accepts no writes
              description: Run raftify-cli status, and start the missing members.
  - interval: 1m
    input_series:
      - {series: 'raftify_peer_last_contact_seconds{job="raftify",cluster_id="good"}', values: '0.1x60'}
      - {series: 'raftify_peer_last_contact_seconds{job="raftify",cluster_id="bad"}', values: '60+60x60'}
    alert_rule_test:
      - {alertname: RaftifyMemberUnreachable, eval_time: 1m}
      - alertname: RaftifyMemberUnreachable
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: A member does not respond to the leader
              description: Start or replace the member in the label peer_id.
  - interval: 1m
    input_series:
      - {series: 'raftify_voters{job="raftify",cluster_id="good"}', values: '3x30 2x50 3x40'}
      - {series: 'raftify_learners{job="raftify",cluster_id="good"}', values: '0x120'}
      - {series: 'raftify_voters{job="raftify",cluster_id="alone"}', values: '1x120'}
      - {series: 'raftify_learners{job="raftify",cluster_id="alone"}', values: '0x120'}
      - {series: 'raftify_voters{job="raftify",cluster_id="bad"}', values: '2x120'}
      - {series: 'raftify_learners{job="raftify",cluster_id="bad"}', values: '0x120'}
    alert_rule_test:
      - {alertname: RaftifyNoFailureTolerated, eval_time: 59m}
      - alertname: RaftifyNoFailureTolerated
        eval_time: 80m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: The cluster has fewer than three voters, so it stops if one of them fails
              description: Add a machine, or promote a learner.
  - interval: 1m
    input_series:
      - {series: 'raftify_caught_up{job="raftify",cluster_id="good"}', values: '1x27 0x2 1x30'}
      - {series: 'raftify_caught_up{job="raftify",cluster_id="bad"}', values: '0x60'}
    alert_rule_test:
      - {alertname: RaftifyNodeNotReady, eval_time: 4m}
      - alertname: RaftifyNodeNotReady
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: The node is starting, has no leader or is behind
              description: The response of /readyz has the reason.
  - interval: 1m
    input_series:
      - {series: 'raftify_leader_changes_total{job="raftify",cluster_id="good"}', values: '50x20 1 2 3x40'}
      - {series: 'raftify_leader_changes_total{job="raftify",cluster_id="bad"}', values: '0+1x60'}
    alert_rule_test:
      - {alertname: RaftifyFrequentElections, eval_time: 4m}
      - alertname: RaftifyFrequentElections
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: The leader changes often
              description: Check the network, the disks and the duration of snapshots, or increase the election timeout.
  - interval: 1m
    input_series:
      - {series: 'raftify_problem{job="raftify",cluster_id="good"}', values: '0x28 1 1 0x30'}
      - {series: 'raftify_problem{job="raftify",cluster_id="bad",kind="disk"}', values: '1x60'}
      - {series: 'raftify_problem{job="raftify",cluster_id="good",kind="silent_member"}', values: '1x60'}
      - {series: 'raftify_warning{job="raftify",cluster_id="slow",kind="event_loop"}', values: '1x60'}
    alert_rule_test:
      - {alertname: RaftifyNodeProblem, eval_time: 1m}
      - alertname: RaftifyNodeProblem
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, kind: disk, severity: critical}
            exp_annotations:
              summary: The node has a problem that makes the cluster unhealthy
              description: The label kind names the cause, and raftify-cli status explains it.
      - {alertname: RaftifyEventLoopBlocked, eval_time: 1m}
      - alertname: RaftifyEventLoopBlocked
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: slow, kind: event_loop, severity: warning}
            exp_annotations:
              summary: The event loop of the node is blocked repeatedly
              description: Run blocking calls with asyncio.to_thread, and check the CPU load.
  - interval: 1m
    input_series:
      - {series: 'raftify_quota_available_bytes{job="raftify",cluster_id="good"}', values: '900000000x22 1000x38'}
      - {series: 'raftify_quota_available_bytes{job="raftify",cluster_id="bad"}', values: '200000000x60'}
    alert_rule_test:
      - {alertname: RaftifyStorageLow, eval_time: 4m}
      - alertname: RaftifyStorageLow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Less than 256 MiB are left for new entries
              description: Free disk space or increase lmdb_map_size.
  - interval: 1m
    input_series:
      - {series: 'raftify_snapshot_failures_total{job="raftify",cluster_id="good"}', values: '0x22 1x38'}
      - {series: 'raftify_snapshot_failures_total{job="raftify",cluster_id="bad"}', values: '0+1x60'}
    alert_rule_test:
      - {alertname: RaftifySnapshotsFail, eval_time: 4m}
      - alertname: RaftifySnapshotsFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Snapshots fail, so the log grows
              description: The log of the node has the cause.
  - interval: 1m
    input_series:
      - {series: 'raftify_disk_sync_duration_seconds_bucket{job="raftify",cluster_id="good",le="0.1"}', values: '0+100x60'}
      - {series: 'raftify_disk_sync_duration_seconds_bucket{job="raftify",cluster_id="bad",le="0.1"}', values: '0+90x60'}
      - {series: 'raftify_disk_sync_duration_seconds_bucket{job="raftify",cluster_id="good",le="1.0"}', values: '0+100x60'}
      - {series: 'raftify_disk_sync_duration_seconds_bucket{job="raftify",cluster_id="bad",le="1.0"}', values: '0+100x60'}
      - {series: 'raftify_disk_sync_duration_seconds_bucket{job="raftify",cluster_id="good",le="+Inf"}', values: '0+100x60'}
      - {series: 'raftify_disk_sync_duration_seconds_bucket{job="raftify",cluster_id="bad",le="+Inf"}', values: '0+100x60'}
    alert_rule_test:
      - {alertname: RaftifySlowDisk, eval_time: 9m}
      - alertname: RaftifySlowDisk
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Writes to the log are slow
              description: Use a faster disk, or one that other programs do not use.
  - interval: 1m
    input_series:
      - {series: 'raftify_write_duration_seconds_bucket{job="raftify",cluster_id="good",le="0.1"}', values: '0+100x60'}
      - {series: 'raftify_write_duration_seconds_bucket{job="raftify",cluster_id="bad",le="0.1"}', values: '0+90x60'}
      - {series: 'raftify_write_duration_seconds_bucket{job="raftify",cluster_id="good",le="1.0"}', values: '0+100x60'}
      - {series: 'raftify_write_duration_seconds_bucket{job="raftify",cluster_id="bad",le="1.0"}', values: '0+100x60'}
      - {series: 'raftify_write_duration_seconds_bucket{job="raftify",cluster_id="good",le="+Inf"}', values: '0+100x60'}
      - {series: 'raftify_write_duration_seconds_bucket{job="raftify",cluster_id="bad",le="+Inf"}', values: '0+100x60'}
    alert_rule_test:
      - {alertname: RaftifySlowWrites, eval_time: 9m}
      - alertname: RaftifySlowWrites
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Callers wait long for writes
              description: Run raftify-cli status. If it names no cause, check the load.
  - interval: 1m
    input_series:
      - {series: 'raftify_read_duration_seconds_bucket{job="raftify",cluster_id="good",le="0.1"}', values: '0+100x60'}
      - {series: 'raftify_read_duration_seconds_bucket{job="raftify",cluster_id="bad",le="0.1"}', values: '0+90x60'}
      - {series: 'raftify_read_duration_seconds_bucket{job="raftify",cluster_id="good",le="1.0"}', values: '0+100x60'}
      - {series: 'raftify_read_duration_seconds_bucket{job="raftify",cluster_id="bad",le="1.0"}', values: '0+100x60'}
      - {series: 'raftify_read_duration_seconds_bucket{job="raftify",cluster_id="good",le="+Inf"}', values: '0+100x60'}
      - {series: 'raftify_read_duration_seconds_bucket{job="raftify",cluster_id="bad",le="+Inf"}', values: '0+100x60'}
    alert_rule_test:
      - {alertname: RaftifySlowReads, eval_time: 9m}
      - alertname: RaftifySlowReads
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Callers wait long for reads
              description: Run raftify-cli status. If it names no cause, check the load.
  - interval: 1m
    input_series:
      - {series: 'raftify_call_errors_total{job="raftify",cluster_id="good",error="RejectEntry"}', values: '0+9x60'}
      - {series: 'raftify_call_errors_total{job="raftify",cluster_id="good",error="NoLeader"}', values: '0x27 500x33'}
      - {series: 'raftify_call_errors_total{job="raftify",cluster_id="bad",error="Overloaded"}', values: '0+1x60'}
    alert_rule_test:
      - {alertname: RaftifyCallsFail, eval_time: 9m}
      - alertname: RaftifyCallsFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, error: Overloaded, severity: warning}
            exp_annotations:
              summary: Calls fail continuously
              description: The label error has the exception. Run raftify-cli status.
  - interval: 1m
    input_series:
      - {series: 'raftify_degraded{job="raftify",cluster_id="good",peer="n1",kind="disk"}', values: '0x27 1 1 0x30'}
      - {series: 'raftify_degraded{job="raftify",cluster_id="bad",peer="n1",kind="network"}', values: '1x27 0 1x30'}
    alert_rule_test:
      - {alertname: RaftifyMemberDegraded, eval_time: 1m}
      - alertname: RaftifyMemberDegraded
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, peer: n1, kind: network, severity: warning}
            exp_annotations:
              summary: A member is much slower than the others, or has a wrong clock
              description: Run raftify-cli status, which names the cause and the next step.
  - interval: 1m
    input_series:
      - {series: 'raftify_state_differences_total{job="raftify",cluster_id="good"}', values: '0x60'}
      - {series: 'raftify_diverged{job="raftify",cluster_id="good"}', values: '0x60'}
      - {series: 'raftify_state_differences_total{job="raftify",cluster_id="bad"}', values: '0x5 1x55'}
      - {series: 'raftify_diverged{job="raftify",cluster_id="bad"}', values: '0x60'}
    alert_rule_test:
      - {alertname: RaftifyReplicasDiverged, eval_time: 6m}
      - alertname: RaftifyReplicasDiverged
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: critical}
            exp_annotations:
              summary: The states of the members differ
              description: Run raftify-cli status, which names the member and the repair.
  - interval: 1m
    input_series:
      - {series: 'raftify_apply_failures_total{job="raftify",cluster_id="good"}', values: '0x60'}
      - {series: 'raftify_apply_failures_total{job="raftify",cluster_id="bad"}', values: '0x5 1x55'}
    alert_rule_test:
      - {alertname: RaftifyEntriesFail, eval_time: 6m}
      - alertname: RaftifyEntriesFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: The state machine has raised an exception for an entry
              description: Run raftify-cli status, and send the log of a node to the program's vendor.
  - interval: 5m  # "good" restarts directly after its backup at 20 h
    input_series:
      - {series: 'raftify_last_backup_timestamp_seconds{job="raftify",cluster_id="good"}', values: '0x239 72000 0x200'}
      - {series: 'raftify_last_backup_timestamp_seconds{job="raftify",cluster_id="bad"}', values: '0x11 3600x430'}
    alert_rule_test:
      - {alertname: RaftifyNoBackup, eval_time: 26h}
      - alertname: RaftifyNoBackup
        eval_time: 30h
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: No member has sent a backup for more than a day
              description: Check the job that runs raftify-cli backup.
  - interval: 1m
    input_series:
      - {series: 'raftify_certificate_remaining_seconds{job="raftify",cluster_id="good"}', values: '1300000-60x60'}
      - {series: 'raftify_certificate_remaining_seconds{job="raftify",cluster_id="bad"}', values: '1200000-60x60'}
    alert_rule_test:
      - {alertname: RaftifyCertificateExpires, eval_time: 4m}
      - alertname: RaftifyCertificateExpires
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: The certificate expires within 14 days, or has expired
              description: Renew the certificate of the node or of its authority.
