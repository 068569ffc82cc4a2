"""Channels and status codes of gRPC; TLS and certificates.

channel.py      creates channels and servers, and connects
pacing.py       slows the sender of a stream down while its receiver lags
rpc_errors.py   converts errors to statuses and back
tls.py          the credentials, and the reload of their files
trust.py        the role of a certificate, and its revocation
authority.py    issues and revokes certificates
"""
