"""The log as the algorithm uses it: the entries of a `Storage`, and those not yet written."""
