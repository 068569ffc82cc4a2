"""The further fields and lines of the status of a cluster.

releases.py   derives the releases and the next upgrade from the reports of the members
cluster.py    the status with the releases and the jobs, and the conditions of `status --wait`
"""
