"""The rules of calls, shared with the simulation."""
