"""The parts of `raftify.testing.check`, which tests a `State` class."""
