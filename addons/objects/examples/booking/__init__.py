"""A booking service with timers, effects and idempotency keys; see README.md."""
