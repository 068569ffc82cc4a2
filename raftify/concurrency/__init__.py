"""Event loops, tasks, threads and processes; no knowledge of Raft."""
