"""Recipes for locks, jobs and feeds. Copy a file, and change it.

raftify has no classes for these tasks, because each program needs other rules for them. The recipes
use four tools: `self.now`, `self.random`, `wait_for` and `leader_tasks`. They keep their state in
dataclasses, but the same patterns work in SQLite.
"""
