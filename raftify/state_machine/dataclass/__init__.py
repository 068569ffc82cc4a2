"""The base class for a state in dataclasses."""
