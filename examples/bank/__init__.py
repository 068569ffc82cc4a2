"""Two versions of a replicated bank, for `raftify-cli serve` and a rolling upgrade."""
