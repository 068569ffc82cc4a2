"""Watches: the recent changes of a member, and the form in which a program receives them."""
