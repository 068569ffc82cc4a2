"""The etcd v3 API of the coordination service. `server.serve_etcd` starts it."""
