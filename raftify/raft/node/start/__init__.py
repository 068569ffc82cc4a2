"""From a data directory to a member."""
