"""Layer 1: replicates bytes."""
