"""Layer 2: replicates an ordinary class, with `State`, `Node` and `Client` (decision 30)."""
