"""The stored data of earlier formats. No other folder knows their bytes.

    Format          Written by                    Difference to the next one
    early 1         commit 54fb413d               session headers, and the command with a digest
    1               release 0.3, commit 156cbd9c  sessions; a backup lacks the rejected entries
    2               release 0.4, commit 8635ec50  only the number
    3               release 0.5

Data is translated where it is read, and no file is rewritten. So an upgrade needs no time and no
disk space, and a crash cannot interrupt it. One log can have entries of all formats.

    sessions.py       replays the session entries of format 1
    early.py          translates the records of early format 1
    lost_sessions.py  repairs a backup of format 1 that has rejected entries
    unsupported.py    refuses the data that this release could misread

tests/compatibility/releases has data that each format's own commit has written.
"""

from typing import Final

#: The lowest format number that this release opens.
OLDEST_FORMAT: Final = 1
