"""One member's instance."""
