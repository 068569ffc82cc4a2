"""Channels and status codes of gRPC; TLS and certificates.

channel.py      creates channels and servers; `Dialer` connects
resolver.py     resolves host names with the resolver of the system
rpc_errors.py   converts errors to gRPC statuses and back
pacing.py       lets a sender write fewer and larger batches while its receiver lags
tls.py          the credentials for gRPC and HTTP
trust.py        the role of a certificate, and its revocation
authority.py    the certificate authority of a cluster
"""
