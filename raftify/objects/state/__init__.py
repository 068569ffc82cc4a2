"""`State` and `Table`: runs one command or read on records. This folder does not use Raft."""
