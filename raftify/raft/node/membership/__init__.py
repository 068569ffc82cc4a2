"""Changes of the members."""
