"""Executes fault runs with the default workload."""

from raftify.testing.fault_injection.program import main

if __name__ == "__main__":
    raise SystemExit(main())
