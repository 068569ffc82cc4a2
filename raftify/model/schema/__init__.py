"""The fields and methods of a `State` class, and their encoding."""
