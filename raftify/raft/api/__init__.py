"""Class Raft and its parts."""
