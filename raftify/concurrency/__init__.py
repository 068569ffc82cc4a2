"""Event loops, tasks, threads and processes. This code does not depend on Raft."""
