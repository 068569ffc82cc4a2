"""Reach the leader; pass on leadership."""
