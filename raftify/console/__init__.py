"""The status of a cluster, the web console, and the HTTP port of a node."""
