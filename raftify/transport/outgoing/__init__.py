"""The calling side: everything that a node or a client sends."""
