"""The Prometheus exporter. Only `collector` needs the extra `prometheus`."""
