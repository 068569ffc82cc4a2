"""The default encoding of entries as JSON. It loads msgspec."""
