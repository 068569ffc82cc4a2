"""Forks of this process, and the start of other programs."""
