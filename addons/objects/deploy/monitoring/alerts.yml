# Alert rules for the jobs of a State class. Use them in addition to the rules of raftify.
groups:
  - name: raftify-objects
    rules:
      - alert: RaftifyJobsPaused
        expr: max by (job, cluster_id) (raftify_jobs_paused) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No timer, periodic command or effect runs, because all jobs are paused
          description: Unless this is a drill or a repair, run raftify-cli jobs resume.
      - alert: RaftifyFunctionPaused
        expr: max by (job, cluster_id, function) (raftify_jobs_function_paused) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The jobs of a command or an effect are paused
          description: Run raftify-cli status, correct the function, and resume or drop its jobs.
      - alert: RaftifyDeadLetters
        expr: max by (job, cluster_id) (raftify_jobs_dead) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Jobs have failed, and wait for an operator
          description: Run raftify-cli jobs list, correct the cause, and retry or drop them.
      - alert: RaftifyJobsLate
        expr: max by (job, cluster_id) (raftify_jobs_late * (1 - raftify_jobs_paused)) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Jobs are due and do not start
          description: Check the load of the leader, and the concurrency of the effects.
