"""The replicated key-value store: revisions, transactions, leases and watches."""
