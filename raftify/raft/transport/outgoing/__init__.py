"""This side calls."""
