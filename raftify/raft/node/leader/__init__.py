"""Sends requests of this node to the leader, and transfers leadership."""
