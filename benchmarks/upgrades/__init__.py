"""The benchmark of migrations, indexes and `for_each`. It needs Linux.

shop.py      three releases of one class
store.py     CPU times on one LMDB file, without a cluster
cluster.py   a rolling upgrade and a `for_each` on three members, while a client writes
node.py      the processes of that cluster
usage.py     the memory, the CPU time and the disk space of its members
"""
