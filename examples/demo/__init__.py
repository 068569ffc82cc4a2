"""`make demo`: kill the leader of a cluster under load, and check each call and each write."""
