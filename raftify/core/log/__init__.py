"""The log as the algorithm sees it."""
