"""This side answers."""
