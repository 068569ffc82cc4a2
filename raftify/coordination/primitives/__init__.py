"""The objects that a program uses: `Cluster`, and its locks, elections, maps and queues."""
