"""The simulated network, and the transport that uses it."""
