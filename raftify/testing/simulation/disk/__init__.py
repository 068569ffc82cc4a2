"""The simulated disk, on which the real storage code runs."""
