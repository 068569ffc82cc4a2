"""One running member."""
