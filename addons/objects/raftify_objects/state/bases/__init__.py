"""The subclasses of `State` from which a program derives its own classes."""
