"""What a node says about itself: problems, metrics, the report and health checks."""
