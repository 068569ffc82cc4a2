"""Event loops, clocks, tasks, threads and processes. This code does not depend on Raft."""
