"""The client's side of leases, for the coordination service and for the locks of a `State` class.

backend.py  what each of the two implements, and the tasks that outlive a call
lease.py    `Lease`: the renewal, the local deadline and the event `lost`
blocks.py   ties a lease to one `with` block
locks.py    waits for a lock, and reports its loss at the end of the block
waits.py    the arguments `ttl` and `wait`
"""
