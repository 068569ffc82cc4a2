"""The etcd v3 API of the coordination service. `server.serve_etcd` starts it.

`methods.py` maps each gRPC method to its handler. Most handlers are in `kv.py`, `watch.py` and
`election.py`. Each receives an `EtcdCall` from `call.py`, and calls the store of its member.
`gateway.py` offers the same methods as JSON over HTTP. The `etcd_pb2` files are generated.
"""
