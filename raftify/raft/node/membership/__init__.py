"""Changes of the members: their checks, promotions and safe removals."""
