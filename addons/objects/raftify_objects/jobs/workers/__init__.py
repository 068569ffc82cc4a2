"""The members' side of workers: other processes that run the effects with `workers=True`.

    requests.py     the requests of a worker, and their limits
    leases.py       in the executor: how long a worker keeps a job, and what follows its silence
    transaction.py  in the executor: the transaction of one request
    due_jobs.py     on each member: tells the idle workers when a job is due

`api/worker.py` is the worker itself. Decision 51 has the reasons.
"""
