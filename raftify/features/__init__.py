"""One file for each feature. No feature imports another one, so they can be read in any order.

`node/feature.py` says what a feature can do, and `api/assembly.py` has the list of all features.
`directory_check.py` is the smallest one. `time.py` has a tick, a problem and an RPC.
"""
