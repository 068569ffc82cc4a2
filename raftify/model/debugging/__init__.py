"""Tools that find mistakes in a `State` class."""
