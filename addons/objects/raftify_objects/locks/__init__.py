"""The client of the locks of a `State` class. `state/bases/locks.py` has its commands.

blocks.py   `StateLock`: ties a lease to one `with` block, and reports its loss at the end
held.py     `HeldLock`: the target of the `with` statement. It adds a fence to each call
waiting.py  requests a lock, and waits for the contenders before it
lease.py    `Lease`: the renewal, the local deadline and the event `lost`
backend.py  what the locks of one node or client share, and the tasks that outlive a call
"""
