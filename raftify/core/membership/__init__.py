"""Voters, quorums and their progress."""
