"""The commands of `raftify-cli`, in one file for each group."""
