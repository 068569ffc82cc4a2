"""Channels and status codes of gRPC; TLS and certificates."""
