"""Tools that find mistakes in a class."""
