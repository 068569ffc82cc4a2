"""Test tools for a `State` class: `check`, `Clock` and `MemoryCluster`."""
