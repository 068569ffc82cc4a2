"""One file for each feature. No feature imports another one."""
