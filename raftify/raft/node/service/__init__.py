"""What a node answers to its transport."""
