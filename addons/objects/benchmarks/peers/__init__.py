"""The comparison of replicated objects with other systems."""
