"""What a program tells a node or a client: its settings, its secrets and its members."""
