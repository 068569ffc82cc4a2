"""The comparison with other systems, and the tables that the README and the manual take from it."""
