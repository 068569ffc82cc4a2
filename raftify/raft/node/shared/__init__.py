"""The state, the context and the queue that every part of a node may use."""
