"""The coordination service: locks, elections, maps and queues on one key-value store."""
