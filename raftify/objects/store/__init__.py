"""The records of a member, as a state machine of layer 1. This folder runs no code of the user."""
