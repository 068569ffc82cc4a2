# For `promtool test rules`. Each alert fires for the cluster "bad" only, and not immediately.
rule_files: [../../deploy/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'raftify_jobs_paused{job="raftify",cluster_id="good"}', values: '0x60'}
      - {series: 'raftify_jobs_paused{job="raftify",cluster_id="bad"}', values: '1x60'}
    alert_rule_test:
      - {alertname: RaftifyJobsPaused, eval_time: 1m}
      - alertname: RaftifyJobsPaused
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: critical}
            exp_annotations:
              summary: No timer, periodic command or effect runs, because all jobs are paused
              description: Unless this is a drill or a repair, run raftify-cli jobs resume.
  - interval: 1m
    input_series:
      - {series: 'raftify_jobs_function_paused{job="raftify",cluster_id="bad",function="expire",cause="failure"}', values: '1x60'}
    alert_rule_test:
      - {alertname: RaftifyFunctionPaused, eval_time: 1m}
      - alertname: RaftifyFunctionPaused
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, function: expire, severity: warning}
            exp_annotations:
              summary: The jobs of a command or an effect are paused
              description: Run raftify-cli status, correct the function, and resume or drop its jobs.
  - interval: 1m
    input_series:
      - {series: 'raftify_jobs_dead{job="raftify",cluster_id="good"}', values: '0x60'}
      - {series: 'raftify_jobs_dead{job="raftify",cluster_id="bad"}', values: '1x60'}
    alert_rule_test:
      - {alertname: RaftifyDeadLetters, eval_time: 1m}
      - alertname: RaftifyDeadLetters
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Jobs have failed, and wait for an operator
              description: Run raftify-cli jobs list, correct the cause, and retry or drop them.
  - interval: 1m
    input_series:
      - {series: 'raftify_jobs_late{job="raftify",cluster_id="good"}', values: '0x60'}
      - {series: 'raftify_jobs_late{job="raftify",cluster_id="bad"}', values: '1x60'}
      - {series: 'raftify_jobs_late{job="raftify",cluster_id="restored"}', values: '1x60'}
      - {series: 'raftify_jobs_paused{job="raftify",cluster_id="good"}', values: '0x60'}
      - {series: 'raftify_jobs_paused{job="raftify",cluster_id="bad"}', values: '0x60'}
      - {series: 'raftify_jobs_paused{job="raftify",cluster_id="restored"}', values: '1x60'}
    alert_rule_test:
      - {alertname: RaftifyJobsLate, eval_time: 4m}
      - alertname: RaftifyJobsLate
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: raftify, cluster_id: bad, severity: warning}
            exp_annotations:
              summary: Jobs are due and do not start
              description: Check the load of the leader, and the concurrency of the effects.
