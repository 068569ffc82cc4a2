"""What a class contains, and how it is encoded."""
