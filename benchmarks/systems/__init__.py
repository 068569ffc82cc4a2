"""The programs of the other systems for `benchmarks.peers` and `benchmarks.downtime`."""
