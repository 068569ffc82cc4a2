"""The state machine that holds the instance of a `State` class on one member."""
