"""Voters and learners: their quorums, their progress, and the rules for changing them."""
