"""Runs timers, periodic commands and effects, and remembers idempotency keys (decision 39).

    scheduler.py      on the leader's event loop: asks for the jobs that are due, and starts them
    effect_runs.py    runs the attempts of effects
    survival.py       reports that a term has ended for another reason than a job
    steps.py          in the executor: the transactions that begin and end attempts
    claims.py         in the executor: the step that finds the due jobs
    timers/           in the executor: the steps of `for_each`, and the backoff of timers
    releases.py       in the executor: whether this release can run a stored job
    attempts.py       in the executor: when a job is repeated, or becomes a dead letter
    interventions.py  in the executor: the step that retries, drops, pauses or resumes jobs
    idempotency.py    in the executor: calls with a key
    workers/          gives jobs to other processes, and takes them back from silent ones
    operation.py      the numbers and problems for `status`, and the request of `raftify-cli jobs`

A timer is a command that runs later. An effect is a function that runs outside of a transaction,
and can use the network. Both are called jobs. `state/jobs/scheduling.py` creates the jobs, and
`store/jobs.py` describes their records.
"""
