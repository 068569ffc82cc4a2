"""The server side of the transport: limits for callers, and the handlers of their calls."""
