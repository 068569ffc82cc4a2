"""Processes take turns with a lock of the coordination service.

    raftify-cli serve --address 127.0.0.1:7171 --cluster 127.0.0.1:7171 --data-dir service-data
    python examples/locks.py 127.0.0.1:7171

Run the second command in several terminals. If you kill a worker while it has the lock, the next
one continues after the TTL.
"""

import sys
import time

from raftify import blocking

with blocking.connect(sys.argv[1:]) as cluster:
    for page in range(1, 4):
        with cluster.lock("printer", ttl=10) as lease:
            # A frozen worker can lose the lock without noticing it. So a real resource stores the
            # highest token that it has seen, and refuses lower ones.
            print(f"token {lease.token}: printing page {page}", flush=True)
            time.sleep(0.5)
            print(f"token {lease.token}: done", flush=True)
