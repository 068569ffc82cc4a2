"""The report of a node about itself, its problems, and its answer to health checks."""
