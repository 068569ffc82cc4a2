"""The other members: changes of the membership and of the leader, and calls to them."""
