"""Encodes values, keys, arguments and results as data, and describes their shape."""
