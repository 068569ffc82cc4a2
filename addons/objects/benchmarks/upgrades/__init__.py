"""The benchmark for the pause of an upgrade."""
