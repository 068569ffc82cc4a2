"""GRPC channels and TLS."""
