"""The calls that reach a node: from its program, from clients and from peers."""
