"""The programming model: an ordinary class becomes a replicated object (decision 30)."""
