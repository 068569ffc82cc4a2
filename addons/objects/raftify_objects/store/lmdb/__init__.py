"""The records of a member in one LMDB file.

file.py        writes the file, opens its readers, and reports its damage
reader.py      looks up and scans records, and verifies them
checksums.py   the checksum at the end of each stored value
memory_map.py  opens the file, and chooses the size of its memory map
ranges.py      the deleted ranges whose records are not yet freed
"""
