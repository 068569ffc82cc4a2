"""Channels and status codes of gRPC; gRPC after a fork; TLS and certificates."""
