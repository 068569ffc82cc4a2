"""The steps from a data directory to a member: bootstrap, `request_id`, `join_cluster`."""
