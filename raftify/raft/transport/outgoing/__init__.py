"""The calling side of the transport: messages, proposals, snapshots and single requests."""
