"""The command line tool `raftify-cli`."""
